package budget

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
)

func TestOtherQueriesLeaveRoutineItsReserve(t *testing.T) {
	p := NewPool(8000)
	p.SetLimit(800)
	p.Limits = func(string) *tenant.Limits { return &tenant.Limits{MaxQueryMemory: 800} }
	for _, user := range []struct {
		tenant string
		bytes  int64
	}{{"a", 800}, {"b", 200}} { // The second takes the overdraft.
		_, b, err := p.Admit(tenant.NewContext(t.Context(), user.tenant), 8000)
		require.NoError(t, err)
		defer b.Close()
		require.NoError(t, b.Reserve(user.bytes))
	}

	_, model, err := p.Admit(Routine(tenant.NewContext(t.Context(), "a")), 8000)
	require.NoError(t, err)
	defer model.Close()
	require.NoError(t, model.Reserve(2000))
	require.ErrorIs(t, model.Reserve(2000), ErrExceeded)
}

func TestDrainDoesNotPreemptRoutine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := NewPool(8000)
		userCtx, user, err := p.Admit(t.Context(), 8000)
		require.NoError(t, err)
		defer user.Close()
		modelCtx, model, err := p.Admit(Routine(t.Context()), 8000)
		require.NoError(t, err)
		defer model.Close()
		require.NoError(t, model.Reserve(4000))

		p.Drain(true, func() {})
		require.Error(t, Preempted(userCtx))
		require.NoError(t, modelCtx.Err())
	})
}
