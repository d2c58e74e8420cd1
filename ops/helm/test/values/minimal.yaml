# Only the required values.
image: registry.example/ashlar:0.6.0
