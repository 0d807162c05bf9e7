package capacity

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/varvedb/varve/gpu/capacity/billing"
)

func TestRangeBeforeATeamsFirstJobIsNoTypo(t *testing.T) {
	s := newStore(t)
	all := minutes(1, 180)
	s.expose(all, 90, `DCGM_FI_DEV_GPU_UTIL{UUID="a", Hostname="n1", namespace="early", pod="a"}`)
	s.expose(minutes(121, 180), 90, `DCGM_FI_DEV_GPU_UTIL{UUID="b", Hostname="n1", namespace="late", pod="b"}`)
	s.record(all.Start, all.End, testStep)

	post := poster(t, s.handler(billing.Settings{Currency: "EUR"}, monday.AddDate(0, 0, 7)))
	firstHour := fmt.Sprintf("/?start=%d&end=%d&team=", monday.Unix(), monday.Unix()+3600)
	post(firstHour+"late", http.StatusOK)
	assert.Contains(t, post(firstHour+"nobody", http.StatusBadRequest), "the ledger has no team")
}
