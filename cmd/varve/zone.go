package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/prometheus/common/config"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/input"
)

const (
	kubernetesZoneLabel = "topology.kubernetes.io/zone"
	kubernetesTimeout   = 30 * time.Second
)

// kubernetesZoneCmd runs in an init container. If the server asked for its zone itself, it would need a token, and
// could not restart while Kubernetes' API is down.
type kubernetesZoneCmd struct {
	Node      string   `required:"" placeholder:"NAME" help:"Name of the Kubernetes node."`
	File      string   `required:"" type:"path" placeholder:"FILE" help:"File to write the zone to."`
	Server    *url.URL `default:"https://kubernetes.default.svc" placeholder:"URL" help:"Kubernetes API server."`
	TokenFile string   `default:"/var/run/secrets/kubernetes.io/serviceaccount/token" placeholder:"FILE" help:"Token of a service account that may get nodes."`
	CAFile    string   `default:"/var/run/secrets/kubernetes.io/serviceaccount/ca.crt" placeholder:"FILE" help:"CA certificates for verifying the API server."`
}

func (*kubernetesZoneCmd) Help() string {
	return `Before version 1.35, Kubernetes does not tell pods their zone, so the Helm chart runs this command in an init
container. The file is empty if the node lacks the label topology.kubernetes.io/zone.

Examples:

	varve kubernetes-zone --node=cpu17 --file=zone`
}

func (c *kubernetesZoneCmd) Run(e cli.Env) error {
	if c.Node == "" {
		return errors.New("--node: must not be empty")
	}
	labels, err := c.nodeLabels(e.Ctx)
	if err != nil {
		return fmt.Errorf("get node %s from Kubernetes: %w", c.Node, err)
	}
	zone := labels[kubernetesZoneLabel]
	if zone == "" {
		// This is no error, because the chart confines only ingesters to zones. Other roles may run anywhere.
		fmt.Fprintf(e.Stderr, "warning: node %s has no label %s\n", c.Node, kubernetesZoneLabel)
	}
	return os.WriteFile(c.File, []byte(zone), 0o644)
}

func (c *kubernetesZoneCmd) nodeLabels(ctx context.Context) (map[string]string, error) {
	client, err := config.NewClientFromConfig(config.HTTPClientConfig{
		Authorization: &config.Authorization{Type: "Bearer", CredentialsFile: c.TokenFile},
		TLSConfig:     config.TLSConfig{CAFile: c.CAFile},
	}, "kubernetes", config.WithKeepAlivesDisabled())
	if err != nil {
		return nil, err
	}
	client.Timeout = kubernetesTimeout

	address := c.Server.JoinPath("api/v1/nodes", c.Node)
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address.String(), nil)
	if err != nil {
		return nil, err
	}
	resp, err := client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode == http.StatusForbidden {
		return nil, fmt.Errorf("%s: bind the service account to a ClusterRole that may get nodes", resp.Status)
	}
	if resp.StatusCode != http.StatusOK {
		return nil, errors.New(resp.Status)
	}

	var node struct {
		Metadata struct{ Labels map[string]string }
	}
	if err := json.NewDecoder(resp.Body).Decode(&node); err != nil {
		return nil, err
	}
	return node.Metadata.Labels, nil
}

// completeZone sets --node.zone from --node.zone-file.
func (f *serveCmd) completeZone() error {
	if f.Node.ZoneFile == "" {
		return nil
	}
	if f.Node.Zone != "" {
		return errors.New("--node.zone-file: cannot be combined with --node.zone")
	}
	content, err := input.ReadFile(f.Node.ZoneFile)
	if err != nil {
		return fmt.Errorf("--node.zone-file: %w", err)
	}
	f.Node.Zone = strings.TrimSpace(string(content))
	return nil
}
