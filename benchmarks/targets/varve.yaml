# One Varve process. Run `make build` first.
kind: varve
binary: bin/varve
processes:
  - name: varve
    args:
      - --web.listen-address={{http}}
      - --storage.path={{dir}}/data
      - --no-gpu.model # The peers evaluate no rules either. The rules benchmark measures the model.
    ready: /-/ready
writeURL: http://{{varve-1.http}}/api/v1/write
queryURL: http://{{varve-1.http}}
