package gossip

import (
	"net"
	"net/netip"
	"slices"
)

// ownAddress is the address at which others reach a process that listens on all: memberlist finds one for 0.0.0.0 only,
// and would tell them [::] otherwise, which is themselves.
func ownAddress() netip.Addr {
	var all []netip.Addr
	interfaces, _ := net.InterfaceAddrs() // none: loopback is what remains
	for _, a := range interfaces {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			all = append(all, p.Addr())
		}
	}
	return choose(source("udp4", "192.0.2.1:9"), source("udp6", "[2001:db8::1]:9"), all)
}

// source is the address that packets to a distant one come from. None is sent: the kernel only looks for the way.
func source(network, to string) netip.Addr {
	c, err := net.Dial(network, to)
	if err != nil {
		return netip.Addr{}
	}
	defer c.Close()
	return c.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
}

// choose prefers a private address to a public one, and the one that leads out of the machine to those of bridges on it, which other
// machines may have as well. The addresses that lead out may be missing.
func choose(v4, v6 netip.Addr, all []netip.Addr) netip.Addr {
	ways := slices.DeleteFunc([]netip.Addr{v4, v6}, func(a netip.Addr) bool { return !a.IsGlobalUnicast() })
	all = slices.DeleteFunc(append(ways, all...), func(a netip.Addr) bool { return !a.IsGlobalUnicast() })
	if i := slices.IndexFunc(all, netip.Addr.IsPrivate); i >= 0 {
		return all[i]
	}
	if len(all) > 0 {
		return all[0]
	}
	return netip.AddrFrom4([4]byte{127, 0, 0, 1}) // a machine on its own
}
