package gossip

import (
	"crypto/tls"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// secureTransport keeps unauthenticated input away from memberlist, whose own encryption has two weaknesses. It buffers
// up to 20 MiB per TCP connection before authenticating it, so connections use mutual TLS. It also does not
// authenticate the version byte of a message, and can panic on a valid message that is replayed as version 0, so such
// packets are dropped.
type secureTransport struct {
	*memberlist.NetTransport
	tls     *tls.Config
	packets chan *memberlist.Packet
	streams chan net.Conn
	done    chan struct{}
	wg      sync.WaitGroup
}

// listenSecurely opens the TCP and UDP ports of c and sets its transport. As in memberlist, port 0 picks a free port.
func listenSecurely(c *memberlist.Config, config *tls.Config) error {
	address := &memberlist.NetTransportConfig{BindAddrs: []string{c.BindAddr}, BindPort: c.BindPort, Logger: c.Logger}
	inner, err := memberlist.NewNetTransport(address)
	for tries := 1; err != nil && c.BindPort == 0 && tries < 10; tries++ { // A free TCP port may be in use for UDP.
		inner, err = memberlist.NewNetTransport(address)
	}
	if err != nil {
		return err
	}
	if c.BindPort == 0 {
		c.AdvertisePort = inner.GetAutoBindPort()
	}
	t := &secureTransport{
		NetTransport: inner, tls: config,
		packets: make(chan *memberlist.Packet), streams: make(chan net.Conn), done: make(chan struct{}),
	}
	t.wg.Go(t.forwardPackets)
	t.wg.Go(t.forwardStreams)
	c.Transport = t
	return nil
}

func (t *secureTransport) forwardPackets() {
	const encryptionVersion = 1
	for {
		select {
		case <-t.done:
			return
		case p := <-t.NetTransport.PacketCh():
			body, _, err := memberlist.RemoveLabelHeaderFromPacket(p.Buf)
			if err == nil && len(body) > 0 && body[0] == encryptionVersion {
				t.packets <- p
			}
		}
	}
}

func (t *secureTransport) forwardStreams() {
	for {
		select {
		case <-t.done:
			return
		case conn := <-t.NetTransport.StreamCh():
			t.streams <- tls.Server(conn, t.tls) // The handshake runs on the first read, under memberlist's deadline.
		}
	}
}

// PacketCh implements memberlist.Transport.
func (t *secureTransport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// StreamCh implements memberlist.Transport.
func (t *secureTransport) StreamCh() <-chan net.Conn { return t.streams }

// DialTimeout implements memberlist.Transport.
func (t *secureTransport) DialTimeout(address string, timeout time.Duration) (net.Conn, error) {
	return (&tls.Dialer{NetDialer: &net.Dialer{Timeout: timeout}, Config: t.tls}).Dial("tcp", address)
}

// DialAddressTimeout implements memberlist.NodeAwareTransport.
func (t *secureTransport) DialAddressTimeout(a memberlist.Address, timeout time.Duration) (net.Conn, error) {
	return t.DialTimeout(a.Addr, timeout)
}

// Shutdown implements memberlist.Transport. Memberlist calls it once, and drains both channels until it returns.
func (t *secureTransport) Shutdown() error {
	err := t.NetTransport.Shutdown()
	close(t.done)
	t.wg.Wait()
	return err
}
