# Rules for the .proto files. `make lint` applies `lint`, and the tests in tests/tests/compatibility apply `breaking`.
version: v2
lint:
  use:
    - STANDARD
    # Require a comment on every service, method, message, field, enum and value.
    - COMMENTS
breaking:
  use:
    # Protects the wire format, JSON and generated code. Python's stubs are imported by file, so PACKAGE is too lax.
    - FILE
  # Nodes of adjacent releases use the internal API during a rolling upgrade, but only its wire format.
  ignore_only:
    ENUM_VALUE_SAME_NAME: [ashlar/control]
    FIELD_SAME_JSON_NAME: [ashlar/control]
    FIELD_SAME_NAME: [ashlar/control]
