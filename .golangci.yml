version: "2"

run:
  build-tags: [dedupelabels, disable_grpc_modules, invariants]

linters:
  default: none
  enable:
    - errcheck
    - forbidigo
    - govet
    - ineffassign
    - lll
    - misspell
    - revive
    - staticcheck
    - unused
  settings:
    forbidigo:
      forbid:
        - pattern: '\.(Supersedes|SupersedesAll|HasSource|HasSourcesOf|Omits)$|^catalog\.Live$'
          msg: ask a catalog.Period instead of comparing blocks
    govet:
      disable:
        - stdmethods # Prometheus' iterators have a Seek method that is not io.Seeker's.
    lll:
      line-length: 120
    misspell:
      locale: US
  exclusions:
    generated: strict
    presets:
      - std-error-handling # Close, Flush, Remove and printing.
    rules:
      # These packages write, interpret and reconcile the sources of blocks.
      - linters: [forbidigo]
        path: '^blocks/(block|build|catalog)/|^admin/backup/|_test\.go$'
      # Struct tags, which define the flags, cannot be wrapped.
      - linters: [lll]
        source: '`.*\bhelp:".*`'

formatters:
  enable: [gofmt]

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
