package blocktest

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"strings"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/stretchr/testify/require"
)

// S3Handler serves a new, empty bucket for the access key "test" with the secret "testsecret". The bucket is in memory,
// unless VARVE_MINIO has the address of a MinIO server; see scripts/with-stores.sh.
func S3Handler(t testing.TB) (_ http.Handler, bucketName string) {
	t.Helper()
	address := os.Getenv("VARVE_MINIO")
	if address == "" {
		backend := s3mem.New()
		require.NoError(t, backend.CreateBucket("varve"))
		return gofakes3.New(backend).Server(), "varve"
	}
	transport := &http.Transport{MaxIdleConnsPerHost: 100, DisableCompression: true}
	t.Cleanup(transport.CloseIdleConnections)
	client, err := minio.New(address, &minio.Options{
		Creds: credentials.NewStaticV4("test", "testsecret", ""), Transport: transport,
	})
	require.NoError(t, err)
	bucketName = newBucketName()
	require.NoError(t, client.MakeBucket(context.Background(), bucketName, minio.MakeBucketOptions{}))
	// The proxy keeps the Host header, which is signed. Tests cancel requests on purpose, so it does not log.
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: address})
	proxy.Transport = transport
	proxy.ErrorLog = log.New(io.Discard, "", 0)
	return proxy, bucketName
}

// AzureConfig returns the configuration of a new container, which bucket.Open creates. It skips the test unless
// VARVE_AZURITE has the address of an Azurite server; see scripts/with-stores.sh.
func AzureConfig(t testing.TB) []byte {
	t.Helper()
	address := os.Getenv("VARVE_AZURITE")
	if address == "" {
		t.Skip("runs in make test-stores")
	}
	return fmt.Appendf(nil, `
type: AZURE
prefix: some/where
config:
  storage_account: varve
  storage_create_container: true
  container: %s
  storage_connection_string: AccountName=varve;AccountKey=bm90LWEtc2VjcmV0;BlobEndpoint=http://%s/varve
`, newBucketName(), address)
}

func newBucketName() string { return "varve-" + strings.ToLower(rand.Text()) }
