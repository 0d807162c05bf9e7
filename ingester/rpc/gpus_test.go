package rpc

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// gpuFlags receives the HasGPUs of each batch.
type gpuFlags chan bool

func (f gpuFlags) Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	f <- b.HasGPUs
	return countingAppender{}.Append(ctx, tenant, b, res)
}

func TestOwnersLearnThatTenantHasGPUs(t *testing.T) {
	flags := make(gpuFlags, 3)
	var members []slots.Member
	view := &replicate.View{}
	for _, name := range []string{"a", "b", "c"} {
		members = append(members, slots.Member{Name: name})
		view.Ingesters = append(view.Ingesters, replicate.NewOwner(name, owner{dial(t, flags)}))
	}
	view.Owners = slots.Assign(members, 3)
	r := replicate.New(replicate.DefaultConfig(), func() *replicate.View { return view }, nil)
	defer r.Close()
	for _, hasGPUs := range []bool{true, false} {
		b := oneSample(at(0), 1)
		b.HasGPUs = hasGPUs
		require.NoError(t, r.Append(t.Context(), "a", b, &series.AppendResult{}))
		require.Equal(t, []bool{hasGPUs, hasGPUs, hasGPUs}, []bool{<-flags, <-flags, <-flags})
	}
}
