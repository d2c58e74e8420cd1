# How the .proto files are judged: `make lint` runs it, by ops/scripts/buf.
version: v2
lint:
  use:
    - STANDARD
    # Every service, method, message, field, enum and value says what it is.
    - COMMENTS
breaking:
  # Compared with released.binpb, the files as of the last release. A release makes it anew:
  #   ops/scripts/buf build proto --exclude-source-info -o proto/released.binpb
  # Members and nodes of two releases work together during an upgrade, so what they say to each other counts, too.
  use:
    - PACKAGE
