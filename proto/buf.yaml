# For `buf lint`, which scripts/check runs, and for `buf generate`.
version: v2
modules:
  - path: .
    # The names in these files are etcd's.
    excludes: [etcd]
lint:
  use: [STANDARD]
  except:
    # The name of a service is part of the path of each call, so renaming it would break existing clients.
    - SERVICE_SUFFIX
    # Messages are shared between calls and with the stream `Session`, and replies end with `Reply`.
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
