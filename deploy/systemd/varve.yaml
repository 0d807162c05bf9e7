# Nested keys correspond to dotted flag names, such as --web.listen-address. See `varve serve --help`.
web:
  listen-address: 127.0.0.1:9433
storage:
  path: /var/lib/varve
log:
  format: logfmt
