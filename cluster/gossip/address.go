package gossip

import (
	"net"
	"net/netip"
	"slices"
)

// detectAddress returns the address to advertise when listening on all interfaces. Memberlist only detects one for
// 0.0.0.0 and would advertise [::] literally.
func detectAddress() netip.Addr {
	var addrs []netip.Addr
	interfaces, _ := net.InterfaceAddrs() // On error, use the default route or loopback.
	for _, a := range interfaces {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			addrs = append(addrs, p.Addr())
		}
	}
	// These destinations are reserved for documentation, so they normally match only the default route.
	v4 := sourceAddress("udp4", "192.0.2.1:9")
	v6 := sourceAddress("udp6", "[2001:db8::1]:9")
	return chooseAddress(v4, v6, addrs)
}

// sourceAddress returns the local address that routes to dest. It sends no packets.
func sourceAddress(network, dest string) netip.Addr {
	c, err := net.Dial(network, dest)
	if err != nil {
		return netip.Addr{}
	}
	defer c.Close()
	return c.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
}

// chooseAddress prefers private addresses to public ones, and then the default route's source addresses, v4 and v6, to
// others such as container bridges, which are not unique across hosts. v4 and v6 may be zero.
func chooseAddress(v4, v6 netip.Addr, addrs []netip.Addr) netip.Addr {
	addrs = slices.DeleteFunc(append([]netip.Addr{v4, v6}, addrs...), func(a netip.Addr) bool {
		return !a.IsGlobalUnicast()
	})
	if i := slices.IndexFunc(addrs, netip.Addr.IsPrivate); i >= 0 {
		return addrs[i]
	}
	if len(addrs) > 0 {
		return addrs[0]
	}
	return netip.AddrFrom4([4]byte{127, 0, 0, 1})
}
