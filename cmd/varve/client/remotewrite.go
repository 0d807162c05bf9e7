package client

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"text/template"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/secret"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

type remoteWriteCmd struct {
	Files []string `arg:"" name:"file" optional:"" type:"existingfile" help:"The tenant's own source and rule files."`

	Address       string   `default:"http://127.0.0.1:9433" placeholder:"URL" help:"Varve's address, as Prometheus reaches it."`
	Helm          bool     `help:"Print the Helm values of kube-prometheus-stack, and not a section of prometheus.yml."`
	Credentials   string   `placeholder:"FILE|SECRET" help:"Where Prometheus finds its bearer token: a file or, with --helm, a Kubernetes Secret with the key token."`
	Tenant        string   `placeholder:"NAME" help:"Tenant to name in the X-Scope-OrgID header. A token for a single tenant needs none, and also works with Prometheus 2.42, which does not send the header."`
	MetricAliases []string `name:"query.metric-aliases" default:"dcgm" placeholder:"NEW=OLD*FACTOR" help:"The server's metric aliases. Each metric is matched under all of its names."`
}

func (*remoteWriteCmd) Help() string {
	return `A refused sample blocks its queue while Prometheus retries it. With a queue of their own, the inputs of the GPU
model and its alerts keep arriving while Varve refuses other series at a limit. The command asks no server, so pass all
of the tenant's files. Run it again when you change them or upgrade Varve.

Examples:

	varve gpu remote-write --address=http://varve:9433
	varve gpu remote-write --helm --address=http://varve-write.monitoring.svc:9433 --credentials=varve-write-token`
}

// remoteWriteTemplates has the two forms of the settings. The second queue refers to the long pattern of the first.
const remoteWriteTemplates = `
{{- define "prometheus" -}}
remote_write:
{{- range .Queues}}
  - name: {{.Name}}
    url: {{printf "%q" $.URL}}
    {{- with $.Credentials}}
    authorization: {credentials_file: {{printf "%q" .}}}
    {{- end}}
    {{- with $.Tenant}}
    headers: {X-Scope-OrgID: {{printf "%q" .}}}
    {{- end}}
    queue_config: {retry_on_http_429: true}
    write_relabel_configs:
      - {action: {{.Action}}, source_labels: [__name__], regex: {{.Regex}}}
{{- end}}
{{end}}

{{- define "helm" -}}
prometheus:
  prometheusSpec:
    remoteWrite:
{{- range .Queues}}
      - name: {{.Name}}
        url: {{printf "%q" $.URL}}
        {{- with $.Credentials}}
        authorization:
          credentials: {name: {{printf "%q" .}}, key: token}
        {{- end}}
        {{- with $.Tenant}}
        headers: {X-Scope-OrgID: {{printf "%q" .}}}
        {{- end}}
        queueConfig: {retryOnRateLimit: true}
        writeRelabelConfigs:
          - {action: {{.Action}}, sourceLabels: [__name__], regex: {{.Regex}}}
{{- end}}
{{end}}`

// secretName matches the name of a Kubernetes Secret, which is a lowercase DNS name (RFC 1123).
var secretName = regexp.MustCompile(`^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$`)

func (c *remoteWriteCmd) Run(e cli.Env) error {
	// Prometheus drops the samples of a request that fails with 4xx, so a mistake here would lose all of them.
	endpoint, err := writeURL(c.Address)
	if err != nil {
		return fmt.Errorf("--address: %w", err)
	}
	if c.Tenant != "" {
		if err := tenant.Validate(c.Tenant); err != nil {
			return fmt.Errorf("--tenant: %w", err)
		}
	}
	if c.Helm && c.Credentials != "" && !secretName.MatchString(c.Credentials) {
		return fmt.Errorf("--credentials: with --helm, expected the name of a Kubernetes Secret, such as "+
			"varve-write-token, but got %q", c.Credentials)
	}
	inputs := gpuMetricsCmd{Files: c.Files, Inputs: true, MetricAliases: c.MetricAliases}
	names, _, err := inputs.names()
	if err != nil {
		return err
	}

	type queue struct{ Name, Action, Regex string }
	name := "prometheus"
	if c.Helm {
		name = "helm"
	}
	templates := template.Must(template.New("").Parse(remoteWriteTemplates))
	return templates.ExecuteTemplate(e.Stdout, name, map[string]any{
		"URL":         endpoint,
		"Credentials": c.Credentials,
		"Tenant":      c.Tenant,
		"Queues": []queue{
			{Name: "varve-gpu", Action: "keep", Regex: fmt.Sprintf("&gpu_inputs %q", series.AnyOf(names))},
			{Name: "varve-other", Action: "drop", Regex: "*gpu_inputs"},
		},
	})
}

// writeURL returns the URL of a write endpoint, given either that or the server's address.
func writeURL(address string) (string, error) {
	u, err := secret.ParseURL(address)
	if err != nil {
		return "", err
	}
	if strings.ContainsAny(address, "?#") {
		return "", errors.New("expected a URL without a query or a fragment, such as http://varve:9433")
	}
	base := strings.TrimRight(u.String(), "/")
	if strings.HasSuffix(base, "/api/v1/write") || strings.HasSuffix(base, "/api/v1/push") {
		return base, nil
	}
	return base + "/api/v1/write", nil
}
