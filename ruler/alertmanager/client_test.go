package alertmanager_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// Times are virtual minutes; see rulertest.World. w.Temp(gpu, last, 0, Forever) keeps a GPU hot up to the minute
// last. The history "1-" means that an alert first reached the Alertmanager during minute 1 and has not resolved.

func TestHangingAlertmanagerDoesNotAffectOthers(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		var want []string
		// 1,200 alerts take five batches, each of which hangs for ten seconds. So the dead Alertmanager has a queue at the
		// end, and the shutdown must give up on it after the five seconds of drainTimeout.
		for gpu := range 1200 {
			w.Temp(gpu, 16, 0, rulertest.Forever)
			want = append(want, "1-")
		}
		w.SetRules("{alert: Hot, expr: temp > 90}")
		w.Alertmanager("dead:9093").Hangs.Store(true)
		w.Configure = func(c *ruler.Config, _ *ruler.Options) {
			c.Alertmanager.URLs = []string{"http://dead:9093", "http://am:9093"}
		}
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(16.6)
		w.RequirePages(want...)
		require.Positive(t, m.Metric("prometheus_notifications_dropped_total"))
		require.Positive(t, m.Metric("prometheus_notifications_queue_length"))
		m.Stop()
		require.LessOrEqual(t, time.Since(w.Minute(16.6)), 5*time.Second)
	})
}

// fakeDNS resolves all names to the same hosts, and fails if there are none.
type fakeDNS struct{ hosts atomic.Pointer[[]string] }

func (d *fakeDNS) LookupHost(context.Context, string) ([]string, error) {
	if hosts := d.hosts.Load(); hosts != nil {
		return *hosts, nil
	}
	return nil, errors.New("server misbehaving")
}

func (d *fakeDNS) LookupSRV(ctx context.Context, _, _, name string) (_ string, records []*net.SRV, _ error) {
	hosts, err := d.LookupHost(ctx, name)
	for _, host := range hosts {
		records = append(records, &net.SRV{Target: host + ".", Port: 9093})
	}
	return "", records, err
}

func TestAlertmanagerDiscovery(t *testing.T) {
	for _, tc := range []struct{ name, url string }{
		{"A records", "dns+http://all"},
		{"SRV records", "dnssrv+http://_web._tcp.all"},
	} {
		rulertest.SimulateCase(t, tc.name, func(t *testing.T, w *rulertest.World) {
			var want []string
			for gpu := range 20 {
				w.Temp(gpu, 20, 0, rulertest.Forever)
				want = append(want, "3-")
			}
			// The hanging Alertmanager has queued alerts when it disappears.
			require.NoError(t, w.SetFile("a/f.yml", "groups: [{name: g, interval: 2s, rules: [{alert: Hot, expr: temp > 90}]}]"))
			w.Alertmanager("dead:9093").Hangs.Store(true)
			dns := &fakeDNS{}
			dns.hosts.Store(&[]string{"dead"})
			w.Configure = func(c *ruler.Config, o *ruler.Options) {
				c.Alertmanager.URLs = []string{tc.url}
				o.Alertmanager.Resolver = dns
			}
			w.Until(1.1)
			m := w.Run("r1")
			w.Until(2.5)
			dns.hosts.Store(&[]string{"am"})
			// Counting from 1.1, the lookup at 2.6 finds "am" (resolveInterval is 30s), and the repetition at about 3.1
			// delivers the alerts to it (ResendInterval is 1m).
			w.Until(3.5)
			w.RequirePages(want...)
			dns.hosts.Store(nil) // A failed lookup keeps the addresses.
			w.Until(4)
			require.JSONEq(t, `{"status": "success", "data": {"droppedAlertmanagers": [],
				"activeAlertmanagers": [{"url": "http://am:9093/api/v2/alerts"}]}}`,
				m.Request("a", http.MethodGet, "/api/v1/alertmanagers", "").Body.String())
		})
	}
}

// The ruler overrides varve_tenant. It removes the label for tenant a, which is the default tenant.
func TestAlertsOfOtherTenantsAreLabeled(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		// Each tenant's alert claims to be the other's.
		const file = "groups: [{name: g, rules: [{alert: A, expr: vector(1), labels: {varve_tenant: %s}}]}]"
		require.NoError(t, w.SetFile("a/f.yml", fmt.Sprintf(file, "b")))
		require.NoError(t, w.SetFile("b/f.yml", fmt.Sprintf(file, "a")))
		w.Run("r1")
		w.Until(1)
		require.Equal(t, map[string]string{`{alertname="A"}`: "0-", `{alertname="A", varve_tenant="b"}`: "0-"},
			w.Alertmanager("am:9093").History())
	})
}

func TestAlertmanagerAuthentication(t *testing.T) {
	file := filepath.Join(t.TempDir(), "http.yml")
	require.NoError(t, os.WriteFile(file, []byte("authorization: {credentials: token}"), 0o600))
	for _, c := range []struct{ url, file, want string }{
		{"http://u:p%2F@%s/prefix", "", "/prefix/api/v2/alerts Basic dTpwLw=="},
		{"dns+http://%s", file, "/api/v2/alerts Bearer token"},
	} {
		// The client that the ruler has configured is used outside virtual time.
		var client atomic.Pointer[http.Client]
		var target atomic.Pointer[string]
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Got", fmt.Sprint(r.URL.Path, " ", r.Header.Get("Authorization")))
		}))
		defer server.Close()
		rulertest.Simulate(t, func(_ *testing.T, w *rulertest.World) {
			w.SetRules("{alert: A, expr: vector(1)}")
			dns := &fakeDNS{}
			dns.hosts.Store(&[]string{server.Listener.Addr().(*net.TCPAddr).IP.String()})
			w.Configure = func(cfg *ruler.Config, o *ruler.Options) {
				cfg.Alertmanager.URLs = []string{strings.Replace(c.url, "%s", server.Listener.Addr().String(), 1)}
				cfg.Alertmanager.HTTPConfigFile = c.file
				o.Alertmanager.Resolver = dns
				o.Alertmanager.Do = func(c *http.Client, req *http.Request) (*http.Response, error) {
					client.Store(c)
					target.Store(new(req.URL.String()))
					return nil, rulertest.ErrDown
				}
			}
			w.Run("r1")
			w.Until(1)
		})
		resp, err := client.Load().Get(*target.Load())
		require.NoError(t, err)
		require.NoError(t, resp.Body.Close())
		require.Equal(t, c.want, resp.Header.Get("Got"))
	}
}

// An idle Alertmanager is probed with an empty batch, "[]", which reveals most faults before the alert fires. The
// warning shows while no Alertmanager works, and only "am" is ever repaired.
func TestWarnsWhileDeliveriesFail(t *testing.T) {
	for _, c := range []struct {
		name  string
		early bool // The warning shows before an alert fires.
		spoil func(*http.Response)
	}{
		{name: "wrong path", early: true, spoil: func(r *http.Response) { r.StatusCode = http.StatusNotFound }},
		{name: "web page", early: true, spoil: func(r *http.Response) {
			r.Header = http.Header{"Content-Type": {"text/html"}}
		}},
		{name: "redirect", early: true, spoil: func(r *http.Response) {
			// An HTTP client that follows a 302 turns the POST into a GET.
			r.Request = &http.Request{Method: http.MethodGet}
		}},
		{name: "alerts are rejected", spoil: func(r *http.Response) {
			if r.Request.ContentLength > int64(len("[]")) {
				r.StatusCode = http.StatusBadRequest
			}
		}},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			var repaired atomic.Bool
			w.Alertmanager("dead").Hangs.Store(true)
			w.Also(func(cfg *ruler.Config, o *ruler.Options) {
				cfg.Alertmanager.URLs = []string{"http://am", "http://dead", "dns+http://typo"}
				o.Alertmanager.Resolver = &fakeDNS{}
				o.Alertmanager.Do = func(_ *http.Client, req *http.Request) (*http.Response, error) {
					resp, err := w.Alertmanager(req.URL.Host).Serve(req)
					if err == nil && !repaired.Load() {
						c.spoil(resp)
					}
					return resp, err
				}
			})
			w.SetRules("{alert: A, expr: vector(1), for: 3m}")
			members := []*rulertest.Member{w.Run("r1"), w.Run("r2"), w.Run("querier")}
			check := func(minute float64, want bool) {
				w.Until(minute)
				for _, m := range members {
					got := slices.Contains(m.Get("a", "alerts").Warnings, alertmanager.NoDelivery)
					require.Equal(t, want, got, "minute %v on %s", minute, m.Name)
				}
			}
			// At minute 2, the alert is still pending. From 6 to 8 it is repeated every minute, and no successful probe may
			// clear the warning in between. The first repetition after the repair clears it.
			check(2, c.early)
			for minute := 6.0; minute < 8; minute += 0.25 {
				check(minute, true)
			}
			repaired.Store(true)
			check(9, false)
			// This is the sum over the Alertmanagers: 1 for "am" and 0 for "dead".
			require.Equal(t, 1.0, members[0].Metric("varve_ruler_alertmanager_up"))
		})
	}
}
