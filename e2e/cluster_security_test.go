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

// authority is a CA of a test.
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
		SerialNumber: a.serial(), Subject: pkix.Name{CommonName: name}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &a.key.PublicKey, a.key)
	require.NoError(t, err)
	a.cert, err = x509.ParseCertificate(der)
	require.NoError(t, err)
	a.write(a.file, "CERTIFICATE", der)
	return a
}

// pair is the files of a certificate and its key.
type pair struct{ cert, key string }

func (a *authority) member() pair {
	dir := a.t.TempDir()
	p := pair{filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key")}
	a.issue(p)
	return p
}

// issue writes a new certificate for 127.0.0.1, with a new key, to the files of p.
func (a *authority) issue(p pair) {
	key := a.newKey()
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: a.serial(), Subject: pkix.Name{CommonName: "member"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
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

// client speaks HTTPS with those whose certificates the CA signed.
func (a *authority) client() *http.Client {
	pool := x509.NewCertPool()
	pool.AddCert(a.cert)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}}
	a.t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport, Timeout: time.Minute}
}

// newGossipKey returns a line of a key file.
func newGossipKey(t *testing.T) string {
	key := make([]byte, 32)
	_, err := rand.Read(key)
	require.NoError(t, err)
	return base64.StdEncoding.EncodeToString(key)
}

// secured is a cluster of one ingester with everything encrypted.
type secured struct {
	*cluster
	ca   *authority
	http *http.Client
	keys string // file
	web  string // file
}

func newSecured(t *testing.T) *secured {
	s := &secured{cluster: newCluster(t, "--replication-factor=1"), ca: newAuthority(t, "ours")}
	s.http = s.ca.client()
	s.keys = s.file("gossip.keys", "# of this test\n"+newGossipKey(t)+"\n")
	shown := s.ca.member()
	s.web = s.file("web.yaml", fmt.Sprintf("tls_server_config:\n  cert_file: %s\n  key_file: %s\n", shown.cert, shown.key))
	s.args = append(s.args, "--web.config.file="+s.web)
	return s
}

func (s *secured) file(name, text string) string {
	path := filepath.Join(s.dir, name)
	require.NoError(s.t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// member starts a process of the cluster as it should be: with a certificate of its own.
func (s *secured) member(name, role string) (*node, pair) {
	s.t.Helper()
	p := s.ca.member()
	return s.start(name, role, s.tls(p, s.ca.file)...), p
}

// tls returns the flags of a member that shows p and trusts ca.
func (s *secured) tls(p pair, ca string) []string {
	return []string{"--grpc.tls.cert-file=" + p.cert, "--grpc.tls.key-file=" + p.key, "--grpc.tls.ca-file=" + ca, "--gossip.key-file=" + s.keys}
}

func (s *secured) start(name, role string, args ...string) *node {
	s.t.Helper()
	n := s.cluster.start(name, role, args...)
	n.url = "https://" + n.http
	return n
}

// ask sends a request and returns status and body, 0 if there is no answer.
func (s *secured) ask(req *http.Request, err error) (int, string) {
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

func (s *secured) ready(n *node) {
	s.t.Helper()
	waitFor(s.t, n.name+" is ready", func() bool {
		select {
		case <-n.done:
			s.t.Fatalf("%s ended:\n%s", n.name, n.log)
		default:
		}
		code, _ := s.ask(http.NewRequest(http.MethodGet, n.url+"/-/ready", nil))
		return code == http.StatusOK
	})
}

// write sends a sample of each of four series.
func (s *secured) write(to *node) (int, string) {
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
	return s.ask(req, err)
}

func (s *secured) query(from *node) (int, string) {
	s.t.Helper()
	return s.ask(http.NewRequest(http.MethodGet, from.url+"/api/v1/query?"+url.Values{"query": {"count(m)"}}.Encode(), nil))
}

// works writes and reads, once both know the ingester.
func (s *secured) works(distributor, querier *node) {
	s.t.Helper()
	code, text := 503, ""
	waitFor(s.t, "the write is answered", func() bool { code, text = s.write(distributor); return code != 503 })
	require.Equal(s.t, 204, code, text)
	waitFor(s.t, "the query is answered", func() bool { code, text = s.query(querier); return code != 503 })
	require.Equal(s.t, 200, code, text)
	require.Contains(s.t, text, `"4"]`)
}

// members returns the names that are alive for n.
func (s *secured) members(n *node) (names []string) {
	s.t.Helper()
	code, text := s.ask(http.NewRequest(http.MethodGet, n.url+"/cluster?format=json", nil))
	require.Equal(s.t, 200, code, text)
	var st status
	require.NoError(s.t, json.Unmarshal([]byte(text), &st))
	for _, m := range st.Members {
		if m.Alive {
			names = append(names, m.Name)
		}
	}
	return names
}

// Everything between processes, and to them, is encrypted and works. Who cannot show a certificate of
// the cluster's CA, or does not trust it, is told why, and loses nothing silently.
func TestClusterSpeaksTLS(t *testing.T) {
	t.Parallel()
	s := newSecured(t)
	theirs := newAuthority(t, "theirs")
	ingester, shown := s.member("ingester-0", "ingester")
	distributor, _ := s.member("distributor", "distributor")
	querier, _ := s.member("querier", "querier")
	for _, n := range []*node{ingester, distributor, querier} {
		s.ready(n)
	}
	s.works(distributor, querier)

	t.Log("plain HTTP")
	resp, err := http.Get("http://" + distributor.http + "/api/v1/write")
	require.NoError(t, err)
	text, _ := io.ReadAll(resp.Body)
	resp.Body.Close()
	require.Equal(t, 400, resp.StatusCode)
	require.Contains(t, string(text), "HTTP request to an HTTPS server")

	stranger := theirs.member()
	for name, c := range map[string]struct {
		args []string
		want string
	}{
		"foreign":   {s.tls(stranger, s.ca.file), "unknown certificate authority"},
		"anonymous": {[]string{"--grpc.tls.ca-file=" + s.ca.file, "--gossip.key-file=" + s.keys}, "certificate required"},
		"plain":     {[]string{"--gossip.key-file=" + s.keys}, "does it want TLS?"},
		"wary":      {s.tls(s.ca.member(), theirs.file), "certificate signed by unknown authority"},
	} {
		t.Log(name)
		d := s.start("distributor-"+name, "distributor", c.args...)
		s.ready(d)
		waitFor(t, "the distributor says why the ingester does not take it", func() bool {
			code, text := s.write(d)
			require.Equal(t, 503, code, text)
			return strings.Contains(text, c.want) && strings.Contains(text, "ingester-0")
		})
		waitFor(t, "the distributor's log says so, too", func() bool {
			log := d.log.String()
			return strings.Contains(log, "failed to write to ingester") && strings.Contains(log, c.want)
		})
		d.interrupt()
		q := s.start("querier-"+name, "querier", c.args...)
		s.ready(q)
		waitFor(t, "the querier has asked the ingester", func() bool {
			code, text := s.query(q)
			require.Equal(t, 503, code, text)
			require.Contains(t, text, "ingester-0")
			return strings.Contains(text, c.want)
		})
		q.interrupt()
	}
	s.works(distributor, querier)
	for _, why := range []string{"certificate signed by unknown authority", "client didn't provide a certificate", "first record does not look like a TLS handshake"} {
		waitFor(t, "the ingester says whom it refused: "+why, func() bool { return strings.Contains(ingester.log.String(), why) })
	}

	t.Log("a certificate is renewed")
	s.ca.issue(shown)
	distributor.interrupt()
	again := s.start("distributor", "distributor")
	s.ready(again)
	s.works(again, querier)
	waitFor(t, "the ingester has read the files again", func() bool { return strings.Contains(ingester.log.String(), "TLS files were read again") })
}

// Who has not the key of the cluster's gossip does not join, and says so. A key is changed member
// by member, while all of them know each other.
func TestClusterGossipIsEncrypted(t *testing.T) {
	t.Parallel()
	s := newSecured(t)
	ingester, _ := s.member("ingester-0", "ingester")
	distributor, _ := s.member("distributor", "distributor")
	querier, _ := s.member("querier", "querier")
	all := []*node{ingester, distributor, querier}
	for _, n := range all {
		s.ready(n)
	}
	s.works(distributor, querier)

	p := s.ca.member()
	open := []string{"--grpc.tls.cert-file=" + p.cert, "--grpc.tls.key-file=" + p.key, "--grpc.tls.ca-file=" + s.ca.file}
	for name, args := range map[string][]string{
		"keyless": open,
		"other":   append(open, "--gossip.key-file="+s.file("other.keys", newGossipKey(t))),
	} {
		t.Log(name)
		n := s.start("distributor-"+name, "distributor", args...)
		waitFor(t, name+" says that it cannot join", func() bool { return strings.Contains(n.log.String(), "cannot join") })
		code, text := s.write(n)
		require.Equal(t, 503, code, text)
		require.Equal(t, []string{n.name}, s.members(n))
		require.NotContains(t, s.members(distributor), n.name)
		n.kill()
	}

	t.Log("a new key")
	former, next := strings.TrimSpace(readFile(t, s.keys)), newGossipKey(t)
	for step, text := range []string{
		former + "\n" + next + "\n", // all learn it
		next + "\n" + former + "\n", // all use it
		next + "\n",                 // the former one goes
	} {
		s.file("gossip.keys", text)
		for i, n := range all {
			n.interrupt()
			all[i] = s.start(n.name, n.role)
			s.ready(all[i])
		}
		waitFor(t, fmt.Sprintf("all know each other after step %d", step), func() bool {
			for _, n := range all {
				if len(s.members(n)) != len(all) {
					return false
				}
			}
			return true
		})
		s.works(all[1], all[2])
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}
