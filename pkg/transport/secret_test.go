package transport

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func randomSecret(size int) string {
	b := make([]byte, size)
	_, _ = rand.Read(b) // never fails
	return base64.StdEncoding.EncodeToString(b)
}

func withSecrets(t testing.TB, lines ...string) TLS {
	s, err := ParseSecret([]byte(strings.Join(lines, "\n")))
	require.NoError(t, err)
	return TLS{Secret: s}
}

func TestParseSecret(t *testing.T) {
	good := randomSecret(32)
	require.Len(t, withSecrets(t, "# new", "", "  "+good+" # since March\r", randomSecret(48), "").Secret.GossipKeys, 2)
	for text, want := range map[string]string{
		"":                             "no secret found",
		"# none yet\n":                 "no secret found",
		"correct horse battery":        "line 1: secret is not base64",
		"changeme":                     "line 1: secret has 6 bytes",
		good + "\n" + randomSecret(31): "line 2: secret has 31 bytes",
	} {
		_, err := ParseSecret([]byte(text))
		require.ErrorContains(t, err, want)
		for word := range strings.FieldsSeq(text) {
			if len(word) > 6 { // A shorter word could be in the message by chance.
				require.NotContains(t, err.Error(), word)
			}
		}
	}
}

// Members of different versions must derive the same keys. The expected values come from OpenSSL's HKDF and Ed25519.
func TestDerivedKeysAreStable(t *testing.T) {
	s := withSecrets(t, "vK8SmV6dWl+lddxZ3uC5PSfbnfSRjdqXqhfiuj1/PxY=").Secret
	const gossipKey = "ca674dc55b53cd34622f89683f350b456d50c0bc6ed10bbc9e3fb7d372b69562"
	require.Equal(t, gossipKey, hex.EncodeToString(s.GossipKeys[0]))
	ca, err := hex.DecodeString("308b4f18591a0308afbb56dc0fa42d4149bcf7cd16e336151945842f8f24a019")
	require.NoError(t, err)
	cert := s.TLS.Certificates[0].Leaf
	require.True(t, ed25519.Verify(ca, cert.RawTBSCertificate, cert.Signature))
}

func TestSecretHandshake(t *testing.T) {
	old, next := randomSecret(32), randomSecret(32)
	// A member proves its first secret and accepts all that it lists. Two members thus connect only if each lists the
	// other's first, which holds for equal and adjacent steps.
	rotation := []TLS{withSecrets(t, old), withSecrets(t, old, next), withSecrets(t, next, old), withSecrets(t, next)}
	// own has the secret, but also certificate files, which take precedence. It must fail, like a client without TLS.
	own := newAuthority(t, "own").member()
	own.Secret = rotation[0].Secret
	for i, server := range rotation {
		address := serve(t, server)
		for j, client := range append(rotation, TLS{}, own) {
			serial, err := probe(t, client, address)
			usesSecret := j < len(rotation)
			stepsApart := max(i-j, j-i)
			if usesSecret && stepsApart <= 1 {
				require.NoError(t, err, "steps %d and %d of a rotation", i, j)
				require.NotEmpty(t, serial)
			} else {
				require.Error(t, err, "server %d, client %d", i, j)
			}
		}
	}

	_, err := probe(t, rotation[0], serve(t, own))
	require.Error(t, err, "own certificates replace the derived ones")

	// This client does not verify the server, so that it is the server that rejects the handshake.
	stranger := withSecrets(t, next)
	stranger.Secret.TLS.InsecureSkipVerify = true
	_, err = probe(t, stranger, serve(t, rotation[0]))
	require.ErrorContains(t, err, "unknown certificate authority")
	stranger.Secret.TLS.Certificates = nil
	_, err = probe(t, stranger, serve(t, rotation[0]))
	require.ErrorContains(t, err, "certificate required")
}

// scriptedConn is a connection whose peer sends fixed bytes.
type scriptedConn struct {
	net.Conn
	in  io.Reader
	out bytes.Buffer
}

func (c *scriptedConn) Read(p []byte) (int, error)     { return c.in.Read(p) }
func (c *scriptedConn) Write(p []byte) (int, error)    { return c.out.Write(p) }
func (*scriptedConn) Close() error                     { return nil }
func (*scriptedConn) RemoteAddr() net.Addr             { return &net.TCPAddr{} }
func (*scriptedConn) SetWriteDeadline(time.Time) error { return nil }

// FuzzHandshake checks that no input passes the handshake of the gRPC port.
func FuzzHandshake(f *testing.F) {
	member := withSecrets(f, randomSecret(32))
	creds, err := member.credentials()
	require.NoError(f, err)
	hello := &scriptedConn{in: strings.NewReader("")}
	_, _, err = creds.ClientHandshake(f.Context(), "", hello)
	require.Error(f, err)
	f.Add(hello.out.Bytes())
	f.Add([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
	f.Fuzz(func(t *testing.T, in []byte) {
		_, _, err := creds.ServerHandshake(&scriptedConn{in: bytes.NewReader(in)})
		require.Error(t, err)
	})
}
