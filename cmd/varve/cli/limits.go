package cli

import (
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
	if err != nil {
		return nil, err
	}
	defaults.Retention = f.Retention
	l, err := parseRetention(&tenant.Overrides{Defaults: defaults}, aliases, dedup)
	if err != nil || f.LimitsFile == "" {
		return l, err
	}
	content, err := os.ReadFile(f.LimitsFile)
	if err == nil {
		l, err = ParseLimits(content, defaults, aliases, dedup)
	}
	if err != nil {
		return nil, fmt.Errorf("load limits file %s: %w", f.LimitsFile, err)
	}
	return l, nil
}

// RetentionLimits is ReadLimits for commands that use only the retention rules.
func (f *RetentionFlags) RetentionLimits(dedup *DedupFlags) (*TenantLimits, error) {
	return f.ReadLimits(tenant.Limits{IngestionBurstSize: 1}, dedup) // The file may rely on the flag for the burst size.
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
	l, table := &TenantLimits{set, map[string]retention.Rules{}}, alias.NewTable(aliases)
	names := slices.AppendSeq(slices.AppendSeq([]string{""}, maps.Keys(set.Tenants)), maps.Keys(dedup.TenantReplicaLabels))
	slices.Sort(names)
	expanded := map[string]retention.Rules{} // Expanding aliases is slow, and many tenants have the same rules.
	for _, name := range names {
		t := set.For(name)
		rules, err := retention.Parse(t.Retention)
		if err == nil {
			err = rules.Validate(dedup.ReplicaLabelsOf(name))
		}
		key := strings.Join(t.Retention, "\x00")
		if err == nil && expanded[key] == nil {
			expanded[key], err = rules.WithAliases(table)
		}
		if err != nil && name != "" {
			err = fmt.Errorf("tenant %s: %w", name, err)
		}
		switch {
		case err != nil && t.RetentionLine > 0:
			return nil, fmt.Errorf("line %d: retention: %w", t.RetentionLine, err)
		case err != nil:
			return nil, fmt.Errorf("--retention: %w", err)
		}
		l.rules[name] = expanded[key]
	}
	return l, nil
}
