package e2e

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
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
	p := keyPair{filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key")}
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

// newGossipKey returns a random key in the format of --gossip.key-file.
func newGossipKey(t *testing.T) string {
	key := make([]byte, 32)
	_, err := rand.Read(key)
	require.NoError(t, err)
	return base64.StdEncoding.EncodeToString(key)
}

// secureCluster is a single-ingester cluster with encrypted HTTP, gRPC and gossip.
type secureCluster struct {
	*cluster
	ca            *authority
	http          *http.Client
	gossipKeyFile string
}

func newSecureCluster(t *testing.T) *secureCluster {
	s := &secureCluster{cluster: newCluster(t, "--replication-factor=1"), ca: newAuthority(t, "trusted")}
	s.http = s.ca.client()
	s.gossipKeyFile = s.writeFile("gossip.keys", "# Test key.\n"+newGossipKey(t)+"\n")
	p := s.ca.newKeyPair()
	webConfig := fmt.Sprintf("tls_server_config:\n  cert_file: %s\n  key_file: %s\n", p.cert, p.key)
	s.args = append(s.args, "--web.config.file="+s.writeFile("web.yaml", webConfig))
	return s
}

func (s *secureCluster) writeFile(name, text string) string {
	path := filepath.Join(s.dir, name)
	require.NoError(s.t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// startMember starts a correctly configured node with its own certificate.
func (s *secureCluster) startMember(name, role string) (*node, keyPair) {
	s.t.Helper()
	p := s.ca.newKeyPair()
	return s.start(name, role, s.tlsFlags(p, s.ca.file)...), p
}

// tlsFlags returns the flags for a node that presents p, trusts ca and has the gossip key.
func (s *secureCluster) tlsFlags(p keyPair, ca string) []string {
	return []string{
		"--grpc.tls.cert-file=" + p.cert, "--grpc.tls.key-file=" + p.key, "--grpc.tls.ca-file=" + ca,
		"--gossip.key-file=" + s.gossipKeyFile,
	}
}

func (s *secureCluster) start(name, role string, args ...string) *node {
	s.t.Helper()
	n := s.cluster.start(name, role, args...)
	n.url = "https://" + n.http
	return n
}

// do sends a request and returns the response status and body, or 0 and the error text if the request failed.
func (s *secureCluster) do(req *http.Request, err error) (int, string) {
	s.t.Helper()
	require.NoError(s.t, err)
	resp, err := s.http.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	require.NoError(s.t, err)
	return resp.StatusCode, string(text)
}

func (s *secureCluster) waitReady(n *node) {
	s.t.Helper()
	waitFor(s.t, n.name+" is ready", func() bool {
		n.requireRunning()
		code, _ := s.do(http.NewRequest(http.MethodGet, n.url+"/-/ready", nil))
		return code == http.StatusOK
	})
}

// write sends one sample for each of four series.
func (s *secureCluster) write(to *node) (int, string) {
	s.t.Helper()
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	for i := range 4 {
		e.Series(series.FromStrings("__name__", "m", "i", fmt.Sprint(i)))
		e.Sample(0, time.Now().UnixMilli(), 1)
	}
	req, err := http.NewRequest(http.MethodPost, to.url+"/api/v1/write", bytes.NewReader(e.Snappy()))
	if err == nil {
		remotewrite.SetRequestHeaders(req.Header, remotewrite.Protocol2)
	}
	return s.do(req, err)
}

func (s *secureCluster) query(from *node) (int, string) {
	s.t.Helper()
	params := url.Values{"query": {"count(m)"}}
	return s.do(http.NewRequest(http.MethodGet, from.url+"/api/v1/query?"+params.Encode(), nil))
}

// requireWriteAndQuery checks that a write and a query succeed once both nodes have discovered the ingester.
func (s *secureCluster) requireWriteAndQuery(distributor, querier *node) {
	s.t.Helper()
	code, text := 503, ""
	waitFor(s.t, "writes stop returning 503", func() bool { code, text = s.write(distributor); return code != 503 })
	require.Equal(s.t, 204, code, text)
	waitFor(s.t, "queries stop returning 503", func() bool { code, text = s.query(querier); return code != 503 })
	require.Equal(s.t, 200, code, text)
	require.Contains(s.t, text, `"4"]`)
}

// members returns the names of the members that n considers alive.
func (s *secureCluster) members(n *node) (names []string) {
	s.t.Helper()
	code, text := s.do(http.NewRequest(http.MethodGet, n.url+"/cluster?format=json", nil))
	require.Equal(s.t, 200, code, text)
	var st clusterStatus
	require.NoError(s.t, json.Unmarshal([]byte(text), &st))
	for _, m := range st.Members {
		if m.Alive {
			names = append(names, m.Name)
		}
	}
	return names
}

// The cluster works with TLS on all connections. A node without a certificate from the cluster's CA, or one that does
// not trust the CA, must fail requests with an explanatory error instead of dropping data silently.
func TestClusterTLS(t *testing.T) {
	t.Parallel()
	s := newSecureCluster(t)
	otherCA := newAuthority(t, "untrusted")
	ingester, ingesterKeys := s.startMember("ingester-0", "ingester")
	distributor, _ := s.startMember("distributor", "distributor")
	querier, _ := s.startMember("querier", "querier")
	for _, n := range []*node{ingester, distributor, querier} {
		s.waitReady(n)
	}
	s.requireWriteAndQuery(distributor, querier)

	t.Log("plain HTTP")
	resp, err := http.Get("http://" + distributor.http + "/api/v1/write")
	require.NoError(t, err)
	text, _ := io.ReadAll(resp.Body)
	resp.Body.Close()
	require.Equal(t, 400, resp.StatusCode)
	require.Contains(t, string(text), "HTTP request to an HTTPS server")

	gossipKey := "--gossip.key-file=" + s.gossipKeyFile
	for name, c := range map[string]struct {
		args []string
		want string
	}{
		"untrusted-cert": {s.tlsFlags(otherCA.newKeyPair(), s.ca.file), "unknown certificate authority"},
		"no-cert":        {[]string{"--grpc.tls.ca-file=" + s.ca.file, gossipKey}, "certificate required"},
		"plaintext":      {[]string{gossipKey}, "the server may require TLS"},
		"wrong-ca":       {s.tlsFlags(s.ca.newKeyPair(), otherCA.file), "certificate signed by unknown authority"},
	} {
		t.Log(name)
		d := s.start("distributor-"+name, "distributor", c.args...)
		s.waitReady(d)
		waitFor(t, "the write error names the TLS failure", func() bool {
			code, text := s.write(d)
			require.Equal(t, 503, code, text)
			return strings.Contains(text, c.want) && strings.Contains(text, "ingester-0")
		})
		d.waitLog("failed to write to ingester")
		d.waitLog(c.want)
		d.interrupt()
		q := s.start("querier-"+name, "querier", c.args...)
		s.waitReady(q)
		waitFor(t, "the query error names the TLS failure", func() bool {
			code, text := s.query(q)
			require.Equal(t, 503, code, text)
			require.Contains(t, text, "ingester-0")
			return strings.Contains(text, c.want)
		})
		q.interrupt()
	}
	s.requireWriteAndQuery(distributor, querier)
	ingester.waitLog("certificate signed by unknown authority")
	ingester.waitLog("client didn't provide a certificate")
	ingester.waitLog("first record does not look like a TLS handshake")

	t.Log("renewing the ingester's certificate")
	s.ca.issue(ingesterKeys)
	distributor.interrupt()
	distributor = s.start("distributor", "distributor")
	s.waitReady(distributor)
	s.requireWriteAndQuery(distributor, querier)
	ingester.waitLog("reloaded TLS files")
}

// A node without the gossip key cannot join, and logs an error. The key can be rotated with rolling restarts.
func TestClusterGossipEncryption(t *testing.T) {
	t.Parallel()
	s := newSecureCluster(t)
	ingester, _ := s.startMember("ingester-0", "ingester")
	distributor, _ := s.startMember("distributor", "distributor")
	querier, _ := s.startMember("querier", "querier")
	nodes := []*node{ingester, distributor, querier}
	for _, n := range nodes {
		s.waitReady(n)
	}
	s.requireWriteAndQuery(distributor, querier)

	p := s.ca.newKeyPair()
	noKey := []string{
		"--grpc.tls.cert-file=" + p.cert, "--grpc.tls.key-file=" + p.key, "--grpc.tls.ca-file=" + s.ca.file,
	}
	for name, args := range map[string][]string{
		"no-key":    noKey,
		"wrong-key": append(noKey, "--gossip.key-file="+s.writeFile("other.keys", newGossipKey(t))),
	} {
		t.Log(name)
		n := s.start("distributor-"+name, "distributor", args...)
		n.waitLog("cannot join")
		code, text := s.write(n)
		require.Equal(t, 503, code, text)
		require.Equal(t, []string{n.name}, s.members(n))
		require.NotContains(t, s.members(distributor), n.name)
		n.kill()
	}

	t.Log("rotating the key")
	oldKey, newKey := strings.TrimSpace(readFile(t, s.gossipKeyFile)), newGossipKey(t)
	for step, text := range []string{
		oldKey + "\n" + newKey + "\n", // Accept the new key.
		newKey + "\n" + oldKey + "\n", // Encrypt with the new key.
		newKey + "\n",                 // Remove the old key.
	} {
		s.writeFile("gossip.keys", text)
		for i, n := range nodes {
			n.interrupt()
			nodes[i] = s.start(n.name, n.role)
			s.waitReady(nodes[i])
		}
		waitFor(t, fmt.Sprintf("all members see each other after step %d", step), func() bool {
			for _, n := range nodes {
				if len(s.members(n)) != len(nodes) {
					return false
				}
			}
			return true
		})
		s.requireWriteAndQuery(nodes[1], nodes[2])
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}
