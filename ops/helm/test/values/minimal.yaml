# Only the required values.
image: registry.example/ashlar-csi:0.3.0
