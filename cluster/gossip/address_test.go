package gossip

import (
	"log/slog"
	"net/netip"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

func TestAdvertiseWithWildcardListener(t *testing.T) {
	t.Parallel()
	for _, listen := range []string{":0", "0.0.0.0:0", "[::]:0"} {
		cfg := DefaultConfig()
		cfg.Self = Meta{Name: "a", Host: "a", Roles: Distributor}
		cfg.Listen = listen
		g, err := Start(cfg, slog.New(slog.DiscardHandler), prometheus.NewRegistry(), time.Now)
		if err != nil {
			t.Fatalf("%s: %v", listen, err)
		}
		got, err := netip.ParseAddrPort(g.Address())
		if err != nil || got.Addr().IsUnspecified() || got.Port() == 0 {
			t.Errorf("listening on %s: advertised %s, want a specific IP and port", listen, g.Address())
		}
		if err := g.Close(); err != nil {
			t.Error(err)
		}
	}
}

// Private addresses are preferred to others, and then those of the default routes. Loopback and link-local
// addresses are ignored, but 127.0.0.1 is the fallback. 100.64.3.4 is not private, and wins as the only candidate.
func TestChooseAddress(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name   string
		v4, v6 string   // Source addresses of the default routes; empty without a route.
		addrs  []string // Addresses of the host's interfaces.
		want   string
	}{
		{
			name:  "pod",
			v4:    "10.244.1.8",
			v6:    "",
			addrs: []string{"127.0.0.1", "::1", "10.244.1.8", "fe80::1"},
			want:  "10.244.1.8",
		},
		{name: "IPv6-only pod", v4: "", v6: "fd00::8", addrs: []string{"::1", "fd00::8", "fe80::1"}, want: "fd00::8"},
		{
			name:  "bridge first",
			v4:    "192.168.7.2",
			v6:    "",
			addrs: []string{"172.17.0.1", "192.168.7.2"},
			want:  "192.168.7.2",
		},
		{name: "public route", v4: "203.0.113.5", v6: "", addrs: []string{"203.0.113.5", "10.1.2.3"}, want: "10.1.2.3"},
		{
			name:  "public only",
			v4:    "203.0.113.5",
			v6:    "",
			addrs: []string{"127.0.0.1", "203.0.113.5"},
			want:  "203.0.113.5",
		},
		{
			name:  "RFC 6598 range",
			v4:    "100.64.3.4",
			v6:    "",
			addrs: []string{"127.0.0.1", "100.64.3.4"},
			want:  "100.64.3.4",
		},
		{name: "no route", v4: "", v6: "", addrs: []string{"127.0.0.1", "fe80::1", "10.77.0.3"}, want: "10.77.0.3"},
		{name: "loopback only", v4: "", v6: "", addrs: []string{"127.0.0.1", "::1"}, want: "127.0.0.1"},
	} {
		t.Run(c.name, func(t *testing.T) {
			parse := func(s string) netip.Addr {
				a, _ := netip.ParseAddr(s)
				return a
			}
			var addrs []netip.Addr
			for _, a := range c.addrs {
				addrs = append(addrs, parse(a))
			}
			if got := chooseAddress(parse(c.v4), parse(c.v6), addrs); got != parse(c.want) {
				t.Errorf("got %s, want %s", got, c.want)
			}
		})
	}
}
