package org

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/tenant"
)

// The keys that an entry may have. The first one holds its name.
var (
	teamKeys       = strings.Fields("team from tenant budget budget_gpu_hours per department cost_center quota queue")
	departmentKeys = strings.Fields("department from tenant budget budget_gpu_hours per")
)

const (
	// maxAmount is above any budget in any currency, and keeps sums and cents finite.
	maxAmount = 1e15
	// maxValueBytes keeps a name short enough to be the value of a label.
	maxValueBytes = 1024
)

// Parse reads the format of docs/guides/budgets.md. Its dates are in the given location.
func Parse(content []byte, location *time.Location) (*Chart, error) {
	file, err := input.ParseYAML(content)
	if err != nil {
		return nil, err
	}
	if err := file.CheckCommas(); err != nil {
		return nil, err
	}
	if file.Root == nil {
		return nil, errors.New("want at least one entry under teams or departments")
	}
	lists, err := mappingOf(file.Root, []string{"teams", "departments"})
	if err != nil {
		return nil, err
	}
	c := &Chart{location: location}
	if c.teams, err = parseList(lists["teams"], teamKeys, location); err != nil {
		return nil, err
	}
	if c.departments, err = parseList(lists["departments"], departmentKeys, location); err != nil {
		return nil, err
	}
	return c, nil
}

// mappingOf returns the values of a mapping that may have only the given keys.
func mappingOf(n *yaml.Node, keys []string) (values map[string]yaml.Node, _ error) {
	want := "want the keys " + strings.Join(keys, ", ")
	if n.ShortTag() != "!!map" {
		return nil, fmt.Errorf("line %d: %s", n.Line, want)
	}
	if err := n.Decode(&values); err != nil { // A key is repeated.
		return nil, err
	}
	for i := 0; i < len(n.Content); i += 2 {
		key, value := n.Content[i], n.Content[i+1]
		if slices.Contains(keys, key.Value) {
			continue
		}
		// Between braces, YAML reads the EMEA of "Sales, EMEA" and all of "quota:8" as keys without a value.
		if n.Style == yaml.FlowStyle && input.IsNull(value) {
			return nil, fmt.Errorf("line %d: %q is not a key with a value; quote a name that has a comma, write numbers "+
				"without commas, and put a space after each colon", key.Line, key.Value)
		}
		return nil, fmt.Errorf("line %d: unknown key %q; %s", key.Line, key.Value, want)
	}
	return values, nil
}

// parseList returns the entries of a list by their name. The list may be absent.
func parseList(list yaml.Node, keys []string, location *time.Location) (map[string][]entry, error) {
	if !list.IsZero() && list.Kind != yaml.SequenceNode {
		return nil, fmt.Errorf("line %d: want a list of entries such as - {from: 2026-01-01, %s: NAME}", list.Line, keys[0])
	}
	type identity struct {
		from         int64
		tenant, name string
	}
	lines := map[identity]int{}
	byName := map[string][]entry{}
	for _, n := range list.Content {
		values, err := mappingOf(n, keys)
		if err != nil {
			return nil, err
		}
		f := fields{line: n.Line, values: values}
		e := f.entry(keys[0], location)
		if f.err != nil {
			return nil, f.err
		}
		id := identity{from: e.from.Unix(), tenant: e.tenant, name: e.name}
		if first, isRepeated := lines[id]; isRepeated {
			return nil, fmt.Errorf("lines %d and %d have the same date, tenant and %s", first, n.Line, keys[0])
		}
		lines[id] = n.Line
		byName[e.name] = append(byName[e.name], e)
	}
	for _, entries := range byName {
		slices.SortFunc(entries, byPrecedence)
	}
	return byName, nil
}

// byPrecedence puts the entry that wins last. As with prices, that is one with a tenant, and among equals the newest.
func byPrecedence(a, b entry) int {
	return cmp.Or(strings.Compare(a.tenant, b.tenant), a.from.Compare(b.from))
}

// fields reads the values of one entry, and keeps the first error.
type fields struct {
	line   int
	values map[string]yaml.Node
	err    error
}

// check records an error at the line of a key, or of the entry if that lacks the key.
func (f *fields) check(key string, err error) {
	if err != nil && f.err == nil {
		f.err = fmt.Errorf("line %d: %s: %w", cmp.Or(f.values[key].Line, f.line), key, err)
	}
}

// text returns a value as it was typed, so that 0047 and 1e5 do not become numbers. It is empty if the key is absent.
func (f *fields) text(key string) string {
	n, ok := f.values[key]
	if !ok {
		return ""
	}
	value := cmp.Or(n.Alias, &n)
	text, err := input.Name(value.Value)
	switch {
	case err != nil:
	case value.Kind != yaml.ScalarNode:
		err = errors.New("want a single value")
	case text == "" || input.IsNull(value):
		// An empty tenant would apply an entry to all, and any other empty field would keep its earlier value.
		err = errors.New("value is missing")
	case len(text) > maxValueBytes:
		err = fmt.Errorf("want at most %d bytes, got %d", maxValueBytes, len(text))
	}
	f.check(key, err)
	return text
}

// isNone reports whether a value ends what an earlier entry has set.
func isNone(text string) bool { return strings.EqualFold(text, "none") }

func (f *fields) entry(nameKey string, location *time.Location) entry {
	e := entry{name: f.text(nameKey), tenant: f.text("tenant")}
	if e.name == "" {
		f.check(nameKey, errors.New("every entry needs one"))
	}
	if e.tenant != "" {
		f.check("tenant", tenant.Validate(e.tenant))
	}
	var err error
	if e.from, err = tally.ParseDate(f.text("from"), location); err != nil {
		f.check("from", fmt.Errorf("want a date such as 2026-01-01, got %q", f.text("from")))
	}

	setName := func(key string, set func(t *Team, name string)) {
		switch name := f.text(key); {
		case isNone(name):
			e.changes = append(e.changes, func(t *Team) { set(t, "") })
		case name != "":
			e.changes = append(e.changes, func(t *Team) { set(t, name) })
		}
	}
	setName("department", func(t *Team, name string) { t.Department = name })
	setName("cost_center", func(t *Team, name string) { t.CostCenter = name })
	setName("queue", func(t *Team, name string) { t.Queue = name })
	if budget, ok := f.budget(); ok {
		e.changes = append(e.changes, func(t *Team) { t.Budget = budget })
	}
	if f.text("quota") != "" {
		quota, hasQuota := f.amount("quota")
		e.changes = append(e.changes, func(t *Team) { t.Quota, t.HasQuota = quota, hasQuota })
	}
	return e
}

// amount reads a number from 0 to maxAmount, or none.
func (f *fields) amount(key string) (_ float64, isNumber bool) {
	text := f.text(key)
	if isNone(text) {
		return 0, false
	}
	v, err := input.Number(text)
	switch {
	case math.Signbit(v): // Reports would print the sign of -0.
		err = fmt.Errorf("want 0 or more, got %q", text)
	case v > maxAmount:
		err = fmt.Errorf("want at most %g, or none for no limit, got %q", maxAmount, text)
	}
	f.check(key, err)
	return v, true
}

// budget reads an amount and its period. They change only together, so that no amount applies to a period for which it
// was not meant.
func (f *fields) budget() (_ Budget, isSet bool) {
	inMoney, inGPUHours := f.text("budget") != "", f.text("budget_gpu_hours") != ""
	key := "budget"
	if inGPUHours {
		key = "budget_gpu_hours"
	}
	if inMoney && inGPUHours {
		f.check(key, errors.New("the entry also has budget; keep one of the two"))
	}
	isSet = inMoney || inGPUHours
	var amount float64
	var hasAmount bool
	if isSet {
		amount, hasAmount = f.amount(key)
	}

	switch period := f.text("per"); {
	case hasAmount && slices.Contains([]string{"month", "quarter", "year"}, period):
		return Budget{Amount: amount, InGPUHours: inGPUHours, Period: period}, true
	case hasAmount:
		f.check("per", fmt.Errorf("a budget needs the period month, quarter or year in its entry, got %q", period))
	case period != "":
		f.check("per", errors.New("a period needs an amount in its entry, as budget or budget_gpu_hours"))
	}
	return Budget{}, isSet
}
