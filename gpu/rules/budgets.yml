# Alerts on what teams and departments spend; see docs/guides/budgets.md. Their series have one sample an hour. A range
# of five hours bridges missing samples, and is short enough for the ingesters to answer without the bucket.
#
# count_values turns the budget into a label, so that annotations need no query, and a new budget gets a new alert.
groups:
  - name: varve.gpu.budgets
    rules:
      # The series has the hysteresis, which PromQL could only get from weeks of samples at every step.
      - alert: BudgetWillBeExceeded
        expr: |
          (
            last_over_time({__name__=~"varve:(team|department)_overrun_projection"}[5h]) > 0
            and last_over_time({__name__=~"varve:(team|department)_period_end_timestamp_seconds"}[5h]) > time()
          ) * ignoring (budget) group_left (budget) count_values without () (
            "budget", last_over_time({__name__=~"varve:(team|department)_budget"}[5h]))
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.varve_sum_of }} {{ or $labels.team $labels.department }} is on course to spend
            {{ printf "%.2f" $value }} {{ $labels.unit }} in {{ $labels.period }}, with a budget of
            {{ $labels.budget }} {{ $labels.unit }}.
          action: Release idle GPUs, postpone work, or have the budget raised.
      # An amount exceeds a budget only if it still does so after rounding to cents.
      - alert: BudgetExceeded
        expr: |
          (
            max_over_time({__name__=~"varve:(team|department)_spend"}[5h])
              >= last_over_time({__name__=~"varve:(team|department)_budget"}[5h]) + 0.005
            and last_over_time({__name__=~"varve:(team|department)_period_end_timestamp_seconds"}[5h]) > time()
          ) * ignoring (budget) group_left (budget) count_values without () (
            "budget", last_over_time({__name__=~"varve:(team|department)_budget"}[5h]))
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.varve_sum_of }} {{ or $labels.team $labels.department }} has spent
            {{ printf "%.2f" $value }} {{ $labels.unit }} in {{ $labels.period }}, with a budget of
            {{ $labels.budget }} {{ $labels.unit }}.
          action: Decide which work continues, or have the budget raised. Varve stops no job.
      - alert: DailySpendHigh
        expr: |
          last_over_time({__name__=~"varve:(team|department)_day_spend"}[5h])
            > 2 * last_over_time({__name__=~"varve:(team|department)_usual_day_spend"}[5h])
        keep_firing_for: 1d
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.varve_sum_of }} {{ or $labels.team $labels.department }} has spent
            {{ printf "%.2f" $value }} {{ $labels.unit }} in 24 hours, which is more than twice its usual day.
          action: Check that the workloads that cost most are meant to run.

      # A bill has a single sample, so its alert fires once, for the length of the range. A team that has moved has a
      # series for each department, and gets one alert with their sum.
      - alert: MonthCanBeClosed
        expr: |
          (
            last_over_time(varve:team_bill{statement=""}[5h])
            and ignoring (department, cost_center)
              count without (department, cost_center) (last_over_time(varve:team_bill{statement=""}[5h])) == 1
          )
          or ignoring (department, cost_center)
            sum without (department, cost_center) (last_over_time(varve:team_bill{statement=""}[5h]))
        labels: {severity: info}
        annotations:
          summary: >-
            The team {{ $labels.team }} will be billed {{ printf "%.2f" $value }} {{ $labels.unit }} for
            {{ $labels.period }}, which can now be closed.
          action: Check the bill, and tell the fleet's operator of any mistake before the month is closed.
      - alert: MonthClosed
        expr: |
          (
            last_over_time(varve:team_bill{statement!=""}[5h])
            and ignoring (department, cost_center)
              count without (department, cost_center) (last_over_time(varve:team_bill{statement!=""}[5h])) == 1
          )
          or ignoring (department, cost_center)
            sum without (department, cost_center) (last_over_time(varve:team_bill{statement!=""}[5h]))
        labels: {severity: info}
        annotations:
          summary: >-
            The team {{ $labels.team }} owes {{ printf "%.2f" $value }} {{ $labels.unit }} for {{ $labels.period }},
            according to statement {{ $labels.statement }}.
          action: Book the amount. It replaces that of any earlier statement for the same month.
