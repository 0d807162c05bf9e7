package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
)

// network is a set of hosts in network namespaces connected by a bridge. Links between hosts can be cut, which silently
// drops their packets.
type network struct {
	t      *testing.T
	bridge string
	prefix string // First three octets of the hosts' addresses.
	hosts  map[string]*netHost
}

type netHost struct {
	net  *network
	ns   string
	ip   string
	veth string // Interface name in the namespace. Its peer has the suffix "o".
}

// networkCount gives each network in this process a unique name.
var networkCount atomic.Int32

// newNetwork creates a network, or skips the test if that is not permitted.
func newNetwork(t *testing.T) *network {
	t.Helper()
	id := (os.Getpid() + int(networkCount.Add(1))) % 10_000
	n := &network{
		t:      t,
		bridge: fmt.Sprintf("vvb%d", id),
		prefix: fmt.Sprintf("10.77.%d", id%250),
		hosts:  map[string]*netHost{},
	}
	if out, err := exec.Command("ip", "link", "add", n.bridge, "type", "bridge").CombinedOutput(); err != nil {
		t.Skipf("cannot create a network bridge (requires root and CAP_NET_ADMIN): %v: %s", err, out)
	}
	t.Cleanup(func() { _ = exec.Command("ip", "link", "del", n.bridge).Run() })
	if err := n.tryIP("addr", "add", n.prefix+".1/24", "dev", n.bridge); err != nil {
		t.Skip(err)
	}
	n.runIP("link", "set", n.bridge, "up")
	return n
}

func (n *network) tryIP(args ...string) error {
	out, err := exec.Command("ip", args...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("ip %s: %w: %s", strings.Join(args, " "), err, out)
	}
	return nil
}

func (n *network) runIP(args ...string) {
	n.t.Helper()
	if err := n.tryIP(args...); err != nil {
		n.t.Fatal(err)
	}
}

// host returns the named host, creating it if necessary.
func (n *network) host(name string) *netHost {
	n.t.Helper()
	if h := n.hosts[name]; h != nil {
		return h
	}
	k := len(n.hosts) + 2 // The bridge has the address .1.
	h := &netHost{
		net:  n,
		ns:   fmt.Sprintf("%s-%d", n.bridge, k),
		ip:   fmt.Sprintf("%s.%d", n.prefix, k),
		veth: fmt.Sprintf("%s%d", n.bridge[2:], k),
	}
	n.hosts[name] = h
	n.runIP("netns", "add", h.ns)
	n.t.Cleanup(func() { _ = n.tryIP("netns", "del", h.ns) })
	n.runIP("link", "add", h.veth+"o", "type", "veth", "peer", "name", h.veth, "netns", h.ns)
	n.runIP("link", "set", h.veth+"o", "master", n.bridge, "up")
	h.runIP("addr", "add", h.ip+"/24", "dev", h.veth)
	h.runIP("link", "set", h.veth, "up")
	h.runIP("link", "set", "lo", "up")
	return h
}

// runIP runs the ip command in the host's namespace.
func (h *netHost) runIP(args ...string) {
	h.net.t.Helper()
	h.net.runIP(append([]string{"-n", h.ns}, args...)...)
}

// cut drops all traffic between two hosts until heal is called, by pointing their ARP entries at an unused MAC address.
func (h *netHost) cut(other *netHost) {
	h.net.t.Helper()
	h.runIP("neigh", "replace", other.ip, "lladdr", "02:00:00:00:00:01", "dev", h.veth, "nud", "permanent")
	other.runIP("neigh", "replace", h.ip, "lladdr", "02:00:00:00:00:01", "dev", other.veth, "nud", "permanent")
}

func (h *netHost) heal(other *netHost) {
	h.net.t.Helper()
	h.runIP("neigh", "del", other.ip, "dev", h.veth)
	other.runIP("neigh", "del", h.ip, "dev", other.veth)
}

// dropPackets drops the given percentage of the host's incoming packets until heal is called.
func (h *netHost) dropPackets(percent int) (heal func(), err error) {
	probability := fmt.Sprintf("0.%02d", percent)
	run := func(op string) error {
		out, err := exec.Command("ip", "netns", "exec", h.ns, "iptables", op, "INPUT",
			"-m", "statistic", "--mode", "random", "--probability", probability, "-j", "DROP").CombinedOutput()
		if err != nil {
			return fmt.Errorf("iptables %s: %w: %s", op, err, out)
		}
		return nil
	}
	heal = func() {
		if err := run("-D"); err != nil {
			h.net.t.Fatal(err)
		}
	}
	return heal, run("-A")
}

// throttle limits the host's outgoing traffic to 1 Mbit/s until heal is called. Packets queued for 400ms are dropped.
func (h *netHost) throttle() (heal func(), err error) {
	run := func(args ...string) error {
		out, err := exec.Command("tc", append([]string{"-n", h.ns, "qdisc"}, args...)...).CombinedOutput()
		if err != nil {
			return fmt.Errorf("tc qdisc %s: %w: %s", strings.Join(args, " "), err, out)
		}
		return nil
	}
	heal = func() {
		if err := run("del", "dev", h.veth, "root"); err != nil {
			h.net.t.Fatal(err)
		}
	}
	return heal, run("add", "dev", h.veth, "root", "tbf", "rate", "1mbit", "burst", "32k", "latency", "400ms")
}
