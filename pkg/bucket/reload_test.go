package bucket

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReloadStaysWithItsBucket(t *testing.T) {
	const (
		s3    = "{type: S3, prefix: varve, config: {bucket: metrics, endpoint: a.test, access_key: id, secret_key: old}}"
		azure = "{type: AZURE, config: {storage_account: varve, container: metrics, storage_connection_string: " +
			"'AccountName=varve;AccountKey=b2xk;BlobEndpoint=http://a.test/varve'}}"
	)
	for _, c := range []struct{ name, config, old, new, want string }{
		{name: "secret key", config: s3, old: "old", new: "new"},
		{name: "Azure key", config: azure, old: "b2xk", new: "bmV3"},
		{name: "bucket", config: s3, old: "metrics", new: "other", want: "bucket has changed"},
		{name: "prefix", config: s3, old: "varve", new: "other", want: "prefix has changed"},
		{name: "endpoint", config: s3, old: "a.test", new: "b.test", want: "endpoint has changed"},
		{name: "Azure endpoint", config: azure, old: "a.test", new: "b.test", want: "connection_string has changed"},
		{name: "type", config: s3, old: s3, new: azure, want: "type has changed"},
		{name: "unknown key", config: s3, old: "secret_key", new: "secret", want: "unknown key"},
	} {
		t.Run(c.name, func(t *testing.T) {
			client, err := Open(t.Context(), []byte(c.config))
			require.NoError(t, err)
			before := client.watched.provider.Load()
			changed := strings.Replace(c.config, c.old, c.new, 1)
			err = client.Reload(t.Context(), []byte(changed), func(*Client) error { return nil })
			if c.want == "" {
				require.NoError(t, err)
				require.NotSame(t, before, client.watched.provider.Load())
				return
			}
			require.ErrorContains(t, err, c.want)
			require.Same(t, before, client.watched.provider.Load())
		})
	}
}
