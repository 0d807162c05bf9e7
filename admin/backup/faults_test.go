package backup_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

func TestBackupRecognizesItsRetriedWrites(t *testing.T) {
	e := newEnv(t)
	e.write(0, "a")
	dst := catalog.New(blocktest.RepeatCreates(e.saved))
	_, _, err := backup.Backup(t.Context(), catalog.New(e.live), dst, 0, e.opts)
	require.NoError(t, err)
	numbers, err := backup.List(t.Context(), e.saved)
	require.NoError(t, err)
	require.Equal(t, []int{1}, numbers)
}

func TestBackupFailsIfAListedRuleGroupIsNotFound(t *testing.T) {
	e := newEnv(t)
	e.write(0, "a")
	require.NoError(t, bucket.WriteObject(t.Context(), e.live, ruleGroup, []byte("{}")))
	_, err := e.tryBackup(blocktest.Hide(e.live, func(name string) bool { return name == ruleGroup }), 0)
	require.ErrorContains(t, err, ruleGroup)
}
