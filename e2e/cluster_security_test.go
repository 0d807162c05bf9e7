package e2e

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// authority is a certificate authority for tests.
type authority struct {
	t    *testing.T
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
	file string
}

func newAuthority(t *testing.T, name string) *authority {
	a := &authority{t: t, file: filepath.Join(t.TempDir(), name+".pem")}
	a.key = a.newKey()
	template := &x509.Certificate{
		SerialNumber: a.serial(), Subject: pkix.Name{CommonName: name},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &a.key.PublicKey, a.key)
	require.NoError(t, err)
	a.cert, err = x509.ParseCertificate(der)
	require.NoError(t, err)
	a.write(a.file, "CERTIFICATE", der)
	return a
}

// keyPair holds the paths of a certificate and its private key.
type keyPair struct{ cert, key string }

func (a *authority) newKeyPair() keyPair {
	dir := a.t.TempDir()
	p := keyPair{cert: filepath.Join(dir, "tls.crt"), key: filepath.Join(dir, "tls.key")}
	a.issue(p)
	return p
}

// issue writes a new key and a certificate for 127.0.0.1 to the files of p.
func (a *authority) issue(p keyPair) {
	key := a.newKey()
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: a.serial(),
		Subject:      pkix.Name{CommonName: "member"},
		IPAddresses:  []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore:    time.Now().Add(-time.Hour),
		NotAfter:     time.Now().Add(time.Hour),
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}, a.cert, &key.PublicKey, a.key)
	require.NoError(a.t, err)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	require.NoError(a.t, err)
	a.write(p.cert, "CERTIFICATE", der)
	a.write(p.key, "PRIVATE KEY", private)
}

func (a *authority) newKey() *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(a.t, err)
	return key
}

func (a *authority) serial() *big.Int {
	n, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 100))
	require.NoError(a.t, err)
	return n
}

func (a *authority) write(file, kind string, der []byte) {
	require.NoError(a.t, os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
}

// client returns an HTTPS client that trusts the authority.
func (a *authority) client() *http.Client {
	pool := x509.NewCertPool()
	pool.AddCert(a.cert)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}}
	a.t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport, Timeout: time.Minute}
}

// flags returns the flags for a node that presents p and trusts the authority.
func (a *authority) flags(p keyPair) []string {
	return []string{"--grpc.tls.cert-file=" + p.cert, "--grpc.tls.key-file=" + p.key, "--grpc.tls.ca-file=" + a.file}
}

// The cluster works with its own certificates. A node without a certificate from the cluster's CA, or one that does not
// trust the CA, must fail requests with an explanatory error instead of dropping data silently.
func TestClusterOwnCertificates(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--replication-factor=1")
	l := newLedger(t, 4)
	ca := newAuthority(t, "trusted")
	otherCA := newAuthority(t, "untrusted")
	ingesterKeys := ca.newKeyPair()
	ingester := c.start("ingester-0", "ingester", ca.flags(ingesterKeys)...)
	front := c.start("front", "distributor,querier", ca.flags(ca.newKeyPair())...)
	c.waitSettled(1)
	require.Equal(t, 204, l.write(front))

	for _, tc := range []struct {
		name string
		args []string
		want string
	}{
		// In the first case the ingester rejects the node, and in the others the node rejects the ingester. The last
		// node has no TLS flags, and so relies on the cluster secret.
		{name: "untrusted-cert", args: ca.flags(otherCA.newKeyPair()), want: "unknown certificate authority"},
		{name: "wrong-ca", args: otherCA.flags(ca.newKeyPair()), want: "certificate signed by unknown authority"},
		{name: "only-secret", want: "failed to verify certificate"},
	} {
		n := c.start(tc.name, "distributor,querier", tc.args...)
		n.waitReady()
		require.Equal(t, 503, l.write(n))
		n.waitLog(tc.want)
		waitFor(t, "the query error names the TLS failure", func() bool {
			err := l.check(n)
			require.ErrorContains(t, err, "ingester-0")
			return strings.Contains(err.Error(), tc.want)
		})
		n.interrupt()
	}
	ingester.waitLog("certificate signed by unknown authority")

	t.Log("renewing the ingester's certificate")
	ca.issue(ingesterKeys)
	// Restart the client, with the same flags, to force a new handshake. The ingester keeps running.
	front.interrupt()
	c.start(front.name, front.role).waitReady()
	require.Equal(t, 204, l.write(front))
	require.NoError(t, l.check(front))
	ingester.waitLog("reloaded TLS files")
}

// The secret is rotated in three rolling restarts, after each step of which all members work together.
func TestClusterSecretRotation(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--replication-factor=1")
	l := newLedger(t, 4)
	ingester := c.start("ingester-0", "ingester")
	front := c.start("front", "distributor,querier")
	c.waitSettled(1)
	old := readFile(t, c.secretFile)
	next := newSecret()
	// A member uses the first secret and accepts all, so members that are one step apart understand each other.
	for _, text := range []string{old + next, next + old, next} {
		c.writeFile("secret", text)
		for _, n := range []*node{ingester, front} {
			n.interrupt()
			c.start(n.name, n.role)
			c.waitSettled(1)
			require.Equal(t, 204, l.write(front))
			require.NoError(t, l.check(front))
		}
	}
	stranger := c.start("stranger", "distributor", "--cluster.secret-file="+c.writeFile("old", old))
	stranger.waitLog("cannot join")
	require.Equal(t, 503, l.write(stranger))
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}
