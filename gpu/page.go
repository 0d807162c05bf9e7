package gpu

import (
	"net/url"
	"strconv"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// pageMargin is the time that a page shows before an alert became active, and after it fired.
const pageMargin = time.Hour

// Page returns the path and parameters of the web UI's page for the subject of a firing alert, around its start. ok is
// false if its labels name no part of the fleet, and no spend.
func Page(a *rules.Alert) (path string, params url.Values, ok bool) {
	var names []string
	switch ls := a.Labels; {
	case ls.Has("failure"):
		return "/failure", url.Values{"id": {ls.Get("failure")}}, true
	case ls.Has(tenant.SumLabel):
		path, params = pageOfSpend(a)
		return path, params, true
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

// pageOfSpend returns the report of an alert's team, or else of all teams, for the alert's period.
func pageOfSpend(a *rules.Alert) (path string, params url.Values) {
	switch period := a.Labels.Get("period"); {
	case period == "":
		params = url.Values{"range": {"14d"}, "end": {strconv.FormatInt(a.FiredAt/1000, 10)}}
	case len(period) == len("2006"): // A report's range can name a month or a quarter, but no year.
		year, _ := strconv.Atoi(period) // The report refuses the year 0.
		params = url.Values{"start": {period + "-01-01"}, "end": {strconv.Itoa(year+1) + "-01-01"}}
	default:
		params = url.Values{"range": {period}}
	}
	if !a.Labels.Has("team") {
		return "/capacity", params
	}
	params.Set("team", a.Labels.Get("team"))
	return "/team", params
}
