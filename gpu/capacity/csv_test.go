package capacity

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMoneyInCSV(t *testing.T) {
	s := newStore(t)
	for day, name := range []string{"x", "y", "z"} {
		hour := 24 * (day - 1) // March 29 to 31.
		s.book(hour, hour+1, 1, "state=busy team=a user="+name+" workload="+name)
	}
	s.book(0, 1, 1, "state=busy team=b user=w workload=w")
	s.during(0, 1, 3600, tokenSecondsMetric, "team=b workload=w")
	s.during(0, 1, 100e6, tokensMetric, "team=b workload=w")
	for _, c := range []struct{ table, column, want string }{
		{"teams", "cost", "1 0.33"},
		{"months", "cost", "1 0.33"},
		{"clusters", "totalCost", "1.34"},
		{"users", "cost", "0.34 0.33 0.33 0.33"},
		{"workloads", "cost", "0.34 0.33 0.33 0.33"},
		{"workloads", "wasteCost", "0 0 0 0"},
		{"tokens", "costPerMillion", "0.003346"},
		{"focus", "BilledCost", "0.34 0.33 0.33 0.33"},
		{"focus", "EffectiveCost", "0.34 0.33 0.33 0.33"},
		{"focus", "ListCost", "0.334568 0.334568 0.334568 0.334568"},
		{"focus", "ListUnitPrice", "0.3345678 0.3345678 0.3345678 0.3345678"},
	} {
		t.Run(c.table+", "+c.column, func(t *testing.T) {
			var cells []string
			for _, row := range s.export("price=0.3345678&table=" + c.table) {
				cells = append(cells, row[c.column])
			}
			require.Equal(t, c.want, strings.Join(cells, " "))
		})
	}
}
