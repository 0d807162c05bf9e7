# Values for varve's flags: a flag's name is the path of its key. See varve --help.
web:
  listen-address: 127.0.0.1:9433
storage:
  path: /var/lib/varve
log:
  format: logfmt
