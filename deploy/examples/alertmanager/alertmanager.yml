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

    # Budgets and bills go to their team. Those of departments, and of teams without a route, go to finance.
    - receiver: finance
      matchers: [varve_sum_of!=""]
      group_by: ["..."] # One notification for each alert.
      repeat_interval: 5d # A longer time also needs a longer --data.retention.
      routes:
        - {receiver: budget-research, matchers: [team="research"]}
        - {receiver: budget-inference, matchers: [team=~"inference|serving"]}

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
  - source_matchers: [alertname="BudgetExceeded"]
    target_matchers: [alertname="BudgetWillBeExceeded"]
    equal: [varve_tenant, team, department, period]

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
  # These alerts mostly end because time has passed, which is no news.
  - name: finance
    webhook_configs: [{url: "https://hooks.example.net/finance", send_resolved: false}]
  - name: budget-research
    webhook_configs: [{url: "https://hooks.example.net/research", send_resolved: false}]
  - name: budget-inference
    webhook_configs: [{url: "https://hooks.example.net/inference", send_resolved: false}]
  - name: discard
