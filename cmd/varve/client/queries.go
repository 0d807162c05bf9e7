package client

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/httpapi"
)

type queriesCmd struct {
	List   queriesListCmd   `cmd:"" help:"List the active queries of all queriers, with their IDs."`
	Cancel queriesCancelCmd `cmd:"" help:"Cancel an active query, on whichever querier it runs."`
}

type queriesListCmd struct {
	AllTenants bool `help:"List the queries of all tenants. This needs a token with the admin scope for all tenants."`

	formatFlag
	serverFlags
}

type activeQueryRow struct {
	ID       string `column:"ID"`
	Tenant   string `column:"TENANT"`
	Client   string `column:"CLIENT"`
	Querier  string `column:"QUERIER"`
	Endpoint string `column:"ENDPOINT"`
	State    string `column:"STATE"`
	Duration string `column:"DURATION"`
	Bytes    int64  `column:"MEMORY"`
	Query    string `column:"QUERY"`
}

func (c *queriesListCmd) Run(e cli.Env) error {
	endpoint := "status/active_queries"
	if c.AllTenants {
		endpoint = "admin/active_queries"
	}
	reply, err := c.do(e.Ctx, http.MethodGet, endpoint, url.Values{"all_queriers": {"true"}}, nil, nil)
	if err != nil {
		return err
	}
	defer reply.Body.Close()
	if reply.StatusCode != http.StatusOK {
		return responseError(reply)
	}
	response, err := httpapi.Read[json.RawMessage](reply.Body)
	if err != nil {
		return fmt.Errorf("read the response: %w", err)
	}
	for _, warning := range response.Warnings {
		fmt.Fprintln(e.Stderr, "Warning:", warning)
	}
	if c.wantsJSON() {
		_, err := fmt.Fprintf(e.Stdout, "%s\n", response.Data)
		return err
	}
	rows, err := activeQueryRows(response.Data)
	if err != nil {
		return err
	}
	return cliutil.List(e.Stdout, false, rows)
}

func activeQueryRows(data json.RawMessage) (rows []activeQueryRow, _ error) {
	var queries []struct {
		ID, Tenant, Credential, Client, Querier, Endpoint, State, Query string
		DurationSeconds                                                 float64
		MemoryBytes                                                     int64
	}
	if err := json.Unmarshal(data, &queries); err != nil {
		return nil, fmt.Errorf("read the response: %w", err)
	}
	for _, q := range queries {
		duration := time.Duration(q.DurationSeconds * float64(time.Second)).Round(100 * time.Millisecond)
		rows = append(rows, activeQueryRow{
			ID: q.ID, Tenant: q.Tenant, Client: usageCell(cmp.Or(q.Credential, q.Client)), Querier: usageCell(q.Querier),
			Endpoint: q.Endpoint, State: q.State, Duration: duration.String(), Bytes: q.MemoryBytes,
			Query: fmt.Sprintf("%.120s", usageCell(q.Query)),
		})
	}
	return rows, nil
}

type queriesCancelCmd struct {
	ID string `arg:"" help:"The ID that \"varve queries list\" shows."`

	serverFlags
}

func (*queriesCancelCmd) Help() string {
	return `This needs a token with the admin scope. One for all tenants can cancel any query, unless --tenant is set.`
}

func (c *queriesCancelCmd) Run(e cli.Env) error {
	body, err := c.call(e.Ctx, "admin/cancel_query", url.Values{"id": {c.ID}}, nil, nil)
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = fmt.Fprintf(e.Stdout, "Canceled query %s.\n", c.ID)
	return err
}
