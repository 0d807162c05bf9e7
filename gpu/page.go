package gpu

import (
	"net/url"
	"strconv"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/rules"
)

// pageMargin is the time that a page shows before an alert became active, and after it fired.
const pageMargin = time.Hour

// Page returns the path and parameters of the web UI's page for the subject of a firing alert, around its start. ok is
// false if its labels name no part of the fleet.
func Page(a *rules.Alert) (path string, params url.Values, ok bool) {
	var names []string
	switch ls := a.Labels; {
	case ls.Has("failure"):
		return "/failure", url.Values{"id": {ls.Get("failure")}}, true
	case ls.Has("uuid"):
		path = "/gpu"
		names = []string{"uuid"}
	case ls.Has("node"):
		path = "/node"
		names = []string{"cluster", "node"}
	case ls.Has("workload"):
		path = "/workload"
		names = []string{"cluster", "team", "workload"}
	case ls.Has("rack") || ls.Has("cluster"):
		path = "/"
		names = []string{"cluster", "rack"}
	default:
		return "", nil, false
	}
	from, to := time.UnixMilli(a.ActiveAt).Add(-pageMargin), time.UnixMilli(a.FiredAt).Add(pageMargin)
	params = url.Values{
		"range": {model.Duration(to.Sub(from).Round(time.Minute)).String()},
		"end":   {strconv.FormatInt(to.Unix(), 10)},
	}
	for _, name := range names {
		if a.Labels.Has(name) {
			params.Set(name, a.Labels.Get(name))
		}
	}
	return path, params, true
}
