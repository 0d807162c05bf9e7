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
		cfg.Self, cfg.Listen = Meta{Name: "a", Host: "a", Roles: Distributor}, listen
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

func TestChooseAddress(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		v4, v6 string
		addrs  []string
		want   string
	}{
		"pod":            {"10.244.1.8", "", []string{"127.0.0.1", "::1", "10.244.1.8", "fe80::1"}, "10.244.1.8"},
		"IPv6-only pod":  {"", "fd00::8", []string{"::1", "fd00::8", "fe80::1"}, "fd00::8"},
		"bridge first":   {"192.168.7.2", "", []string{"172.17.0.1", "192.168.7.2"}, "192.168.7.2"},
		"public route":   {"203.0.113.5", "", []string{"203.0.113.5", "10.1.2.3"}, "10.1.2.3"},
		"public only":    {"203.0.113.5", "", []string{"127.0.0.1", "203.0.113.5"}, "203.0.113.5"},
		"RFC 6598 range": {"100.64.3.4", "", []string{"127.0.0.1", "100.64.3.4"}, "100.64.3.4"},
		"no route":       {"", "", []string{"127.0.0.1", "fe80::1", "10.77.0.3"}, "10.77.0.3"},
		"loopback only":  {"", "", []string{"127.0.0.1", "::1"}, "127.0.0.1"},
	} {
		parse := func(s string) netip.Addr { a, _ := netip.ParseAddr(s); return a }
		var addrs []netip.Addr
		for _, a := range c.addrs {
			addrs = append(addrs, parse(a))
		}
		if got := chooseAddress(parse(c.v4), parse(c.v6), addrs); got != parse(c.want) {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}
