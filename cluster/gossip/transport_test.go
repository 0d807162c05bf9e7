package gossip

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/tls"
	"encoding/base64"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/transport"
)

func randomSecret() string {
	b := make([]byte, 32)
	_, _ = rand.Read(b) // Never fails.
	return base64.StdEncoding.EncodeToString(b)
}

func withSecrets(t testing.TB, lines ...string) func(*Config) {
	s, err := transport.ParseSecret([]byte(strings.Join(lines, "\n")))
	require.NoError(t, err)
	return func(c *Config) { c.Secret = s }
}

// Memberlist responds to a stranger's TCP connection with an encrypted error, and panics if that is sent back with
// another version byte. The same goes for a captured packet.
// secureTransport prevents both: TCP needs mutual TLS, and packets of any version but 1 are dropped.
func TestReplayWithOtherVersion(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	secret := withSecrets(t, randomSecret())
	a := tc.start("a", secret)
	send := func(network string, msg []byte) net.Conn {
		conn, err := net.Dial(network, a.Address())
		require.NoError(t, err)
		t.Cleanup(func() { conn.Close() })
		msg, err = memberlist.AddLabelHeaderToPacket(msg, a.cfg.Cluster)
		require.NoError(t, err)
		_, err = conn.Write(msg)
		require.NoError(t, err)
		return conn
	}
	response, _ := io.ReadAll(send("tcp", []byte{0})) // The connection may be reset.
	// An encrypted message has a GCM tag of 16 bytes. A TLS alert is shorter.
	require.Less(t, len(response), 16, "a stranger must not get an encrypted message")

	block, err := aes.NewCipher(a.cfg.Secret.GossipKeys[0])
	require.NoError(t, err)
	gcm, err := cipher.NewGCMWithRandomNonce(block)
	require.NoError(t, err)
	// Version 0 is padded, so memberlist would take the last byte for the padding's length and cut 255 of 32 bytes.
	send("udp", gcm.Seal([]byte{0}, nil, bytes.Repeat([]byte{0xff}, 32), []byte(a.cfg.Cluster)))

	// Measuring a's clock takes a probe, which a receives after the packet above.
	b := tc.start("b", secret)
	require.Eventually(t, func() bool {
		b.mu.Lock()
		defer b.mu.Unlock()
		return len(b.members.clockOffsets) > 0
	}, time.Minute, 10*time.Millisecond)
}

func TestStreamsNeedClientCertificate(t *testing.T) {
	t.Parallel()
	a := (&testCluster{t: t}).start("a", withSecrets(t, randomSecret()))
	conn, err := tls.Dial("tcp", a.Address(), &tls.Config{InsecureSkipVerify: true})
	require.NoError(t, err)
	defer conn.Close()
	_, err = conn.Read(make([]byte, 1))
	require.ErrorContains(t, err, "certificate required")
}

// FuzzPorts checks that no input to the UDP and TCP ports crashes a member or adds another.
func FuzzPorts(f *testing.F) {
	a := (&testCluster{t: f}).start("a", withSecrets(f, randomSecret()))
	// The long seeds are packets of encryption versions 0 and 1. The short ones are streams that start with
	// memberlist's message types ping (0) and encrypt (10).
	for _, msg := range [][]byte{{0}, make([]byte, 64), append([]byte{1}, make([]byte, 64)...), {10, 0, 0, 0, 1, 0}} {
		msg, err := memberlist.AddLabelHeaderToPacket(msg, a.cfg.Cluster)
		require.NoError(f, err)
		f.Add(msg, len(msg) < 64)
	}
	f.Fuzz(func(t *testing.T, msg []byte, stream bool) {
		network := "udp"
		if stream {
			network = "tcp"
		}
		conn, err := net.Dial(network, a.Address())
		require.NoError(t, err)
		defer conn.Close()
		_, _ = conn.Write(msg) // The member may hang up at any point.
		if tcp, ok := conn.(*net.TCPConn); ok {
			_ = tcp.SetLinger(0)
			_ = tcp.CloseWrite()
			_, _ = io.Copy(io.Discard, tcp)
		}
		require.Equal(t, 1, a.list.NumMembers())
	})
}

// FuzzDelegate passes arbitrary metadata, state and messages to the callbacks, as an authenticated peer could.
func FuzzDelegate(f *testing.F) {
	left := encodeLeaveRecords(map[uint64]leaveRecord{2: {"b", time.Now()}}, time.Now())
	// The first seed is a peer that joins and leaves, and whose ping response has a valid 8-byte clock reading. The
	// second claims the local name with a higher incarnation, and has a truncated reading.
	f.Add("b", (&Meta{Name: "b", Process: 2, Roles: Ingester}).encode(), left, make([]byte, 8))
	f.Add("a", (&Meta{Name: "a", incarnation: 1 << 63}).encode(), left, []byte{1})
	f.Fuzz(func(t *testing.T, name string, meta, state, msg []byte) {
		g := &Gossip{now: time.Now, members: newMembers(), self: Meta{Name: "a", Process: 1, Started: time.Now()}}
		g.registerMetrics(nil)
		g.ClaimName()
		d := delegate{g}
		n := &memberlist.Node{Name: name + "/0", Meta: meta}
		if d.NotifyAlive(n) == nil {
			d.NotifyJoin(n)
		}
		d.NotifyPingComplete(n, 0, msg)
		d.MergeRemoteState(state, true)
		d.NotifyLeave(n)
		for _, m := range g.members.membership().Members {
			// NotifyAlive must have kept out any process that uses another bucket.
			require.Equal(t, g.self.Bucket, m.Bucket)
		}
		_, err := decodeLeaveRecords(d.LocalState(false), time.Now())
		require.NoError(t, err)
	})
}
