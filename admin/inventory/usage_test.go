package inventory_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/admin/inventory"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

func TestUsageOfADayWithoutItsManifestIsAnError(t *testing.T) {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	upload(t, bkt, time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC))
	onlyLog := blocktest.Hide(bkt, func(name string) bool { return !strings.HasPrefix(name, catalog.LogPrefix(tenant)) })
	inv, err := inventory.Load(t.Context(), catalog.New(onlyLog), tenant, nil)
	require.NoError(t, err)

	require.Equal(t, []string{"2026-03-01"}, inv.Periods(inventory.Raw))
	_, err = inv.Usage(t.Context(), nil, inventory.Raw, "2026-03-01", "")
	require.ErrorContains(t, err, "is missing")
}
