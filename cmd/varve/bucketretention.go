package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/inventory"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/cliutil"
)

type bucketRetention struct {
	Tenant string `name:"tenant" placeholder:"NAME" help:"Only what this one has."`
}

// Run lists what has expired.
func (b *bucketRetention) Run(c *bucketCommand) error {
	rules, err := c.flags.rules()
	if err != nil {
		return err
	}
	tenants := []string{b.Tenant}
	if b.Tenant == "" {
		if tenants, err = catalog.Tenants(c.ctx, c.bucket); err != nil {
			return err
		}
	}
	progress := c.progress()
	defer progress.End()
	rows := []inventory.Expiry{}
	for i, name := range tenants {
		progress.Show(fmt.Sprintf("%d of %d tenants%s", i, len(tenants), progress.ETA(int64(i), int64(len(tenants)))))
		more, err := c.expired(name, rules.ForTenant(name))
		if err != nil {
			return err
		}
		rows = append(rows, more...)
	}
	progress.End()
	for _, r := range rules {
		if b.Tenant == "" && r.Tenant != "" && !slices.Contains(tenants, r.Tenant) {
			fmt.Fprintf(c.stderr, "a rule is about tenant %s, who has nothing in the bucket\n", r.Tenant)
		}
	}
	fmt.Fprintln(c.stderr, "this is a dry run: nothing is changed")
	if len(rows) == 0 && !c.flags.JSON {
		_, err := fmt.Fprintf(c.stdout, "nothing has expired by %s\n", cliutil.Plural(len(rules), "rule"))
		return err
	}
	return cliutil.List(c.stdout, c.flags.JSON, inventory.ExpiryHeaders, rows)
}

// expired lists what a tenant's rules do not keep.
func (c *bucketCommand) expired(name string, rules retention.Rules) ([]inventory.Expiry, error) {
	if len(rules) == 0 {
		return nil, nil
	}
	s, err := c.stock(name)
	if err != nil {
		return nil, err
	}
	now := time.Now()
	since, known, err := retention.ActiveSince(c.ctx, c.bucket, name, rules)
	if err != nil {
		return nil, err
	}
	if !known {
		since = now
	}
	return s.Expired(c.ctx, c.reader, rules, c.flags.replicaLabelsOf(name), since, now)
}
