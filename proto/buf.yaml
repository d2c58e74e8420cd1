# Lint and compatibility rules for the .proto files. `make lint` applies them.
version: v2
lint:
  use:
    - STANDARD
    # Require a comment on every service, method, message, field, enum and value.
    - COMMENTS
breaking:
  # The baseline is released.binpb. Regenerate it for each release:
  #   ops/scripts/conda-program buf build proto --exclude-source-info -o proto/released.binpb
  # The internal API is checked too, because two releases run side by side during a rolling upgrade.
  use:
    - PACKAGE
