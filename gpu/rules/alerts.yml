groups:
  - name: varve.gpu.alerts
    rules:
      - alert: GPUMemoryTemperatureCritical
        expr: varve:gpu_memory_temperature_headroom_celsius <= 0
        for: 2m
        labels: {severity: critical}
