# Routes the built-in GPU alerts, which docs/guides/gpu-alerts.md lists. Replace the webhooks with your own receivers.
templates: [varve.tmpl]

route:
  receiver: tickets
  group_by: [alertname, cluster, rack] # A fault of power, cooling or NVLink hits several nodes of a rack.
  repeat_interval: 24h
  routes:
    # Hardware is down or at risk.
    - receiver: pager
      matchers: [severity="critical"]
      repeat_interval: 4h

    # Alerts about a workload go to its team. A straggler can be a hardware fault, so it also continues to the tickets.
    - receiver: other-teams
      matchers: [team!=""]
      group_by: [alertname, cluster, team, workload]
      continue: true
      routes:
        - {receiver: team-research, matchers: [team="research"]}
        - {receiver: team-inference, matchers: [team=~"inference|serving"]}

    - receiver: discard
      matchers: [severity="info"]
    - receiver: tickets

# Inhibit a GPU's other alerts while it has a critical one.
inhibit_rules:
  - source_matchers: [severity="critical", uuid!=""]
    target_matchers: [severity!="critical"]
    equal: [uuid]
  - source_matchers: [severity="critical", device!=""] # The same for a network port.
    target_matchers: [severity!="critical"]
    equal: [cluster, node, device, port]

receivers:
  - name: pager
    webhook_configs: [{url: "https://hooks.example.net/pager"}]
  - name: tickets
    webhook_configs: [{url: "https://hooks.example.net/tickets"}]
  - name: team-research
    webhook_configs: [{url: "https://hooks.example.net/research"}]
  - name: team-inference
    webhook_configs: [{url: "https://hooks.example.net/inference"}]
  - name: other-teams
    slack_configs:
      - api_url: https://hooks.example.net/gpu-users
        title: '{{ template "varve.title" . }}'
        title_link: '{{ template "varve.link" . }}'
        text: '{{ template "varve.slack" . }}'
  - name: discard
