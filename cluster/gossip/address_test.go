package gossip

import (
	"log/slog"
	"net/netip"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

func TestAdvertiseWithWildcardListener(t *testing.T) {
	for _, listen := range []string{":0", "0.0.0.0:0", "[::]:0"} {
		cfg := DefaultConfig()
		cfg.Self, cfg.Listen = Meta{Name: "a", Host: "a", Roles: Distributor}, listen
		g, err := Start(cfg, slog.New(slog.DiscardHandler), prometheus.NewRegistry(), time.Now)
		if err != nil {
			t.Fatalf("%s: %v", listen, err)
		}
		got, err := netip.ParseAddrPort(g.Address())
		if err != nil || got.Addr().IsUnspecified() || got.Port() == 0 {
			t.Errorf("listening on %s advertises %s", listen, g.Address())
		}
		if err := g.Close(); err != nil {
			t.Error(err)
		}
	}
}

func TestChooseAddress(t *testing.T) {
	for name, c := range map[string]struct {
		v4, v6 string
		all    []string
		want   string
	}{
		"a pod":                                    {"10.244.1.8", "", []string{"127.0.0.1", "::1", "10.244.1.8", "fe80::1"}, "10.244.1.8"},
		"a pod with IPv6 only":                     {"", "fd00::8", []string{"::1", "fd00::8", "fe80::1"}, "fd00::8"},
		"container bridge listed first":            {"192.168.7.2", "", []string{"172.17.0.1", "192.168.7.2"}, "192.168.7.2"},
		"private address and public default route": {"203.0.113.5", "", []string{"203.0.113.5", "10.1.2.3"}, "10.1.2.3"},
		"public only":                              {"203.0.113.5", "", []string{"127.0.0.1", "203.0.113.5"}, "203.0.113.5"},
		"a pod in the shared range of RFC 6598":    {"100.64.3.4", "", []string{"127.0.0.1", "100.64.3.4"}, "100.64.3.4"},
		"no default route":                         {"", "", []string{"127.0.0.1", "fe80::1", "10.77.0.3"}, "10.77.0.3"},
		"loopback only":                            {"", "", []string{"127.0.0.1", "::1"}, "127.0.0.1"},
	} {
		parse := func(s string) netip.Addr { a, _ := netip.ParseAddr(s); return a }
		var all []netip.Addr
		for _, a := range c.all {
			all = append(all, parse(a))
		}
		if got := chooseAddress(parse(c.v4), parse(c.v6), all); got != parse(c.want) {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}
