# For varve serve --auth.credentials-file. A user gets the first entry that matches, so list the widest one first.
- name: gpu-operators
  tenants: [fleet]
  scopes: [read, rules, silence]
  oidc:
    issuer: https://login.example.com
    audience: varve # oauth2-proxy's client_id.
    claims: {groups: gpu-operators}
- name: team-a
  tenants: [fleet]
  scopes: [read]
  matchers: '{namespace="team-a"}'
  oidc:
    issuer: https://login.example.com
    audience: varve
    claims: {groups: team-a}
