image: {repository: registry.example.net/varve}
auth:
  credentials: |
    # As written by varve token create.
    - name: prometheus
      tenants: [fleet]
      scopes: [write]
      token_sha256: 9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
