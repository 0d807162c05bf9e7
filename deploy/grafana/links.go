package main

import (
	"fmt"
	"slices"

	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
)

// defaultURL is the default of the variable varve_url. The Helm chart replaces this text.
const defaultURL = "http://127.0.0.1:9433"

// pageURL returns the address of a page of Varve's UI, for the dashboard's time range.
func pageURL(path string, params ...string) string {
	url := "${varve_url:raw}" + path + "?"
	for _, param := range params {
		url += param + "&"
	}
	return url + "start=${__from:date:seconds}&end=${__to:date:seconds}"
}

// linkTo adds a link to the page of Varve's UI that has the same subject as the dashboard.
func (b *board) linkTo(path string, params ...string) {
	b.Link(built[dashboard.DashboardLink]{dashboard.DashboardLink{
		Title: "Open in Varve", Type: dashboard.DashboardLinkTypeLink, Icon: "external link", Tags: []string{},
		Url: new(pageURL(path, params...)), TargetBlank: true,
	}})
}

type cellLink struct {
	Title string `json:"title"`
	URL   string `json:"url"`
}

// cellLinks returns the links of a label's cells in a table with the given columns. The links of node and workload
// read the column cluster, so the table must have it too.
func cellLinks(label string, columns []string) []cellLink {
	page := func(path string, labels ...string) cellLink {
		var params []string
		for _, name := range labels {
			params = append(params, fmt.Sprintf("%s=${__data.fields.%[1]s:percentencode}", name))
		}
		return cellLink{Title: "Open in Varve", URL: pageURL(path, params...)}
	}
	switch {
	case label == "node":
		const nodeDashboard = "/d/varve-node?var-cluster=${__data.fields.cluster}&var-node=${__value.text}" +
			"&${datasource:queryparam}&${varve_url:queryparam}&${__url_time_range}"
		return []cellLink{{Title: "Show node", URL: nodeDashboard}, page("/node", "cluster", "node")}
	case label == "uuid":
		return []cellLink{page("/gpu", "uuid")}
	case label == "workload" && slices.Contains(columns, "team"):
		return []cellLink{page("/workload", "cluster", "team", "workload")}
	}
	return nil
}
