package cli

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/tenant"
)

// TenantLimits is one version of the limits of all tenants, with their retention rules parsed.
type TenantLimits struct {
	*tenant.Overrides
	rules map[string]retention.Rules // By tenant. The defaults have the empty name.
}

// Retention returns the retention rules of a tenant.
func (l *TenantLimits) Retention(tenant string) retention.Rules {
	if rules, ok := l.rules[tenant]; ok {
		return rules
	}
	return l.rules[""]
}

// ReadLimits returns the limits that result from the defaults, --retention and the current --limits.file.
func (f *RetentionFlags) ReadLimits(defaults tenant.Limits, dedup *DedupFlags) (*TenantLimits, error) {
	aliases, err := f.ParseAliases()
	if err := cmp.Or(err, dedup.checkTenants()); err != nil {
		return nil, err
	}
	defaults.Retention = f.Retention
	// --retention must be valid even if the file overrides it.
	fromFlags, err := parseRetention(&tenant.Overrides{Defaults: defaults}, aliases, dedup)
	if err != nil {
		return nil, err
	}
	if f.LimitsFile == "" {
		return fromFlags, nil
	}

	content, err := os.ReadFile(f.LimitsFile)
	if err != nil {
		return nil, fmt.Errorf("load limits file %s: %w", f.LimitsFile, err)
	}
	fromFile, err := ParseLimits(content, defaults, aliases, dedup)
	if err != nil {
		return nil, fmt.Errorf("load limits file %s: %w", f.LimitsFile, err)
	}
	return fromFile, nil
}

// RetentionLimits is ReadLimits for commands that use only the retention rules.
func (f *RetentionFlags) RetentionLimits(dedup *DedupFlags) (*TenantLimits, error) {
	// tenant.Limits.Validate rejects a rate without a burst size, which the file may leave to a flag of the server.
	const anyBurstSize = 1
	return f.ReadLimits(tenant.Limits{IngestionBurstSize: anyBurstSize}, dedup)
}

// ParseLimits parses the content of a limits file.
func ParseLimits(
	content []byte, defaults tenant.Limits, aliases []alias.Pair, dedup *DedupFlags,
) (*TenantLimits, error) {
	set, err := tenant.ParseLimits(content, defaults)
	if err != nil {
		return nil, err
	}
	return parseRetention(set, aliases, dedup)
}

// parseRetention parses the retention rules of each tenant, and validates them against its HA replica labels.
func parseRetention(set *tenant.Overrides, aliases []alias.Pair, dedup *DedupFlags) (*TenantLimits, error) {
	// The empty name stands for the defaults. A tenant with its own replica labels is listed even if it has the default
	// rules, because those may be invalid for its labels.
	names := []string{""}
	names = slices.AppendSeq(names, maps.Keys(set.Tenants))
	names = slices.AppendSeq(names, maps.Keys(dedup.TenantReplicaLabels))
	slices.Sort(names)

	parser := retentionParser{aliases: alias.NewTable(aliases), expanded: map[string]retention.Rules{}}
	byTenant := map[string]retention.Rules{}
	for _, name := range names {
		limits := set.For(name)
		rules, err := parser.parse(limits.Retention, dedup.ReplicaLabelsOf(name))
		if err != nil {
			return nil, locateRetentionError(err, name, limits.RetentionLine)
		}
		byTenant[name] = rules
	}
	return &TenantLimits{Overrides: set, rules: byTenant}, nil
}

// retentionParser parses retention rules and expands their metric aliases. It caches the expansion, which is slow,
// because many tenants have the same rules.
type retentionParser struct {
	aliases  *alias.Table
	expanded map[string]retention.Rules // By the joined text of the rules.
}

func (p *retentionParser) parse(texts, replicaLabels []string) (retention.Rules, error) {
	rules, err := retention.Parse(texts)
	if err != nil {
		return nil, err
	}
	if err := rules.Validate(replicaLabels); err != nil {
		return nil, err
	}

	key := strings.Join(texts, "\x00")
	if cached := p.expanded[key]; cached != nil {
		return cached, nil
	}
	expanded, err := rules.WithAliases(p.aliases)
	if err != nil {
		return nil, err
	}
	p.expanded[key] = expanded
	return expanded, nil
}

// locateRetentionError adds the origin of invalid rules to err: a line of the limits file, or --retention if line is 0.
func locateRetentionError(err error, tenantName string, line int) error {
	if tenantName != "" {
		err = fmt.Errorf("tenant %s: %w", tenantName, err)
	}
	if line > 0 {
		return fmt.Errorf("line %d: retention: %w", line, err)
	}
	return fmt.Errorf("--retention: %w", err)
}
