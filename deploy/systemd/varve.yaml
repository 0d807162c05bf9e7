# Each key path is a flag name: web.listen-address sets --web.listen-address. See `varve serve --help`.
web:
  listen-address: 127.0.0.1:9433
storage:
  path: /var/lib/varve
log:
  format: logfmt
