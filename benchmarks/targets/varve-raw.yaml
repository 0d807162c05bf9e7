# Like varve, but queries read only raw samples. Before it lost its size budget, Varve did so for the largest metrics.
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
noCache: # These parameters are added to each query that bypasses the results cache.
  max_source_resolution: 0s
