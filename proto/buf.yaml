# Lint rules for the .proto files. `make lint` applies them.
version: v2
lint:
  use:
    - STANDARD
    # Require a comment on every service, method, message, field, enum and value.
    - COMMENTS
