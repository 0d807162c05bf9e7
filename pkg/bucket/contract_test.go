package bucket_test

import (
	"bytes"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// fault replaces the response to the next requests that change the object "object".
type fault struct {
	status  int  // If 0, the connection is cut.
	applied bool // The request takes effect nevertheless.
	times   int64
}

// faultyServer is an object store on the loopback interface, with a client.
type faultyServer struct {
	*bucket.Client
	store  http.Handler
	fault  atomic.Pointer[fault]
	writes atomic.Int64 // Since inject.
}

func (s *faultyServer) inject(f fault) {
	s.writes.Store(0)
	s.fault.Store(&f)
}

func (s *faultyServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f := s.fault.Load()
	isRead := r.Method == http.MethodGet || r.Method == http.MethodHead
	if f == nil || isRead || objectOf(r) != "object" || s.writes.Add(1) > f.times {
		s.store.ServeHTTP(w, r)
		return
	}
	if f.applied {
		s.store.ServeHTTP(httptest.NewRecorder(), r)
	}
	_, _ = io.Copy(io.Discard, r.Body)
	if f.status == 0 {
		panic(http.ErrAbortHandler)
	}
	w.WriteHeader(f.status)
}

// objectOf returns the last element of the name of a request's object.
func objectOf(r *http.Request) string {
	if name := r.URL.Query().Get("name"); name != "" {
		return path.Base(name)
	}
	return path.Base(r.URL.Path)
}

// flatStore imitates GCS and Azure for small objects. It has no directories.
type flatStore struct{ objects sync.Map }

func (s *flatStore) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	name := objectOf(r)
	value, exists := s.objects.Load(name)
	data, _ := value.([]byte)
	switch {
	case name == "token":
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, `{"access_token": "test", "expires_in": 3600}`)
	case r.Method == http.MethodPut || r.Method == http.MethodPost:
		s.upload(w, r)
	case r.URL.Query().Get("prefix") == "folder/":
		fmt.Fprint(w, `{"items": [{"name": "folder/"}, {"name": "folder/a"}]}`)
	case name == "misaddressed":
		w.Header().Set("X-Ms-Error-Code", "InvalidUri")
		w.WriteHeader(http.StatusBadRequest)
	case !exists:
		w.Header().Set("X-Ms-Error-Code", "BlobNotFound")
		w.WriteHeader(http.StatusNotFound)
	case r.Method == http.MethodDelete:
		s.objects.Delete(name)
		w.WriteHeader(http.StatusAccepted)
	case r.URL.Query().Get("alt") == "json":
		fmt.Fprintf(w, `{"name": %q, "size": "%d"}`, name, len(data))
	default:
		http.ServeContent(w, r, "", time.Unix(1, 0), bytes.NewReader(data))
	}
}

func (s *flatStore) upload(w http.ResponseWriter, r *http.Request) {
	content := io.Reader(r.Body)
	if _, params, _ := mime.ParseMediaType(r.Header.Get("Content-Type")); params["boundary"] != "" {
		parts := multipart.NewReader(r.Body, params["boundary"])
		_, _ = parts.NextPart() // The metadata.
		content, _ = parts.NextPart()
	}
	data, _ := io.ReadAll(content)
	isConditional := r.Header.Get("If-None-Match") == "*" || r.URL.Query().Get("ifGenerationMatch") == "0"
	if !isConditional {
		s.objects.Store(objectOf(r), data)
	} else if _, exists := s.objects.LoadOrStore(objectOf(r), data); exists {
		w.Header().Set("X-Ms-Error-Code", "ConditionNotMet")
		w.WriteHeader(http.StatusPreconditionFailed)
		return
	}
	w.WriteHeader(http.StatusCreated)
	fmt.Fprint(w, "{}")
}

const (
	s3Settings = `{type: S3, config: {bucket: varve, endpoint: "ADDRESS", access_key: test, secret_key: testsecret,
		region: local, insecure: true, bucket_lookup_type: path, max_retries: 3 MORE}}`
	gcsSettings = `{type: GCS, config: {bucket: varve, chunk_size_bytes: 262144, service_account:
		'{"type": "authorized_user", "refresh_token": "refresh", "token_uri": "http://ADDRESS/token"}' MORE}}`
	azureSettings = `{type: AZURE, config: {storage_account: varve, container: varve, pipeline_config: {retry_delay: 1ms},
		storage_connection_string: "AccountName=varve;AccountKey=bm90LWEtc2VjcmV0;BlobEndpoint=http://ADDRESS/a" MORE}}`
)

// newFaultyServer takes one of the settings above. The GCS client gets its address from the environment, so the test
// cannot be parallel.
func newFaultyServer(t *testing.T, settings, more string) *faultyServer {
	s := &faultyServer{store: &flatStore{}}
	if settings == s3Settings {
		t.Setenv("VARVE_MINIO", "")
		s.store, _ = blocktest.S3Handler(t)
	}
	server := httptest.NewServer(s)
	t.Cleanup(server.Close)
	t.Setenv("STORAGE_EMULATOR_HOST", server.URL)
	config := strings.NewReplacer("ADDRESS", server.Listener.Addr().String(), " MORE", more, "\n\t\t", " ")
	var err error
	s.Client, err = bucket.Open(t.Context(), []byte(config.Replace(settings)))
	require.NoError(t, err)
	t.Cleanup(func() { s.Close() })
	return s
}

func onEachProvider(t *testing.T, test func(*testing.T, *faultyServer)) {
	for name, settings := range map[string]string{"S3": s3Settings, "GCS": gcsSettings, "Azure": azureSettings} {
		t.Run(name, func(t *testing.T) { test(t, newFaultyServer(t, settings, "")) })
	}
}

func (s *faultyServer) requireContent(t *testing.T, want string) {
	t.Helper()
	got, err := bucket.ReadObject(t.Context(), s, "object", 100)
	require.NoError(t, err)
	require.Equal(t, want, string(got))
}

func TestTransientErrorsAreRetried(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, []byte("file"), 0o666))
	onEachProvider(t, func(t *testing.T, s *faultyServer) {
		for _, f := range []fault{
			{status: http.StatusServiceUnavailable, times: 2},
			{status: http.StatusTooManyRequests, times: 1},
			{status: http.StatusInternalServerError, applied: true, times: 1},
			{applied: true, times: 1},
		} {
			t.Run(strconv.Itoa(f.status), func(t *testing.T) {
				s.inject(f)
				require.NoError(t, bucket.CreateObject(t.Context(), s, "object", []byte("created")))
				require.Greater(t, s.writes.Load(), f.times)
				s.requireContent(t, "created")

				s.inject(f)
				require.ErrorIs(t, bucket.CreateObject(t.Context(), s, "object", []byte("rival")), bucket.ErrExists)
				s.requireContent(t, "created")

				s.inject(f)
				require.NoError(t, bucket.UploadFile(t.Context(), s, file, "object"))
				s.requireContent(t, "file")

				s.inject(f)
				require.NoError(t, bucket.Delete(t.Context(), s, "object"))
				_, err := bucket.ReadObject(t.Context(), s, "object", 100)
				require.True(t, s.IsObjNotFoundErr(err), err)
			})
		}
	})
}

func TestRejectionsAreNotRetried(t *testing.T) {
	onEachProvider(t, func(t *testing.T, s *faultyServer) {
		s.inject(fault{status: http.StatusForbidden, times: 100})
		err := bucket.CreateObject(t.Context(), s, "object", []byte("a"))
		require.True(t, bucket.IsRejection(err), err)
		require.NotErrorIs(t, err, bucket.ErrExists)
		require.EqualValues(t, 1, s.writes.Load())
	})
}

func TestGCSRetriesEnd(t *testing.T) {
	s := newFaultyServer(t, gcsSettings, ", max_retries: 3")
	s.inject(fault{status: http.StatusServiceUnavailable, times: 100})
	require.ErrorContains(t, bucket.CreateObject(t.Context(), s, "object", []byte("a")), "503")
	require.EqualValues(t, 3, s.writes.Load())
}

func TestGCSOverGRPCIsRefused(t *testing.T) {
	err := bucket.Check(t.Context(), []byte("{type: GCS, config: {use_grpc: true}}"), nil)
	require.ErrorContains(t, err, "use_grpc is not supported")
}

func TestListingOmitsTheFolderObject(t *testing.T) {
	names, err := bucket.List(t.Context(), newFaultyServer(t, gcsSettings, ""), "folder/")
	require.NoError(t, err)
	require.Equal(t, []string{"folder/a"}, names)
}

func TestInvalidAzureAddressIsNoMissingObject(t *testing.T) {
	s := newFaultyServer(t, azureSettings, "")
	_, err := s.Get(t.Context(), "misaddressed")
	require.ErrorContains(t, err, "InvalidUri")
	require.False(t, s.IsObjNotFoundErr(err))
	_, err = s.Exists(t.Context(), "misaddressed")
	require.ErrorContains(t, err, "InvalidUri")
	exists, err := s.Exists(t.Context(), "missing")
	require.NoError(t, err)
	require.False(t, exists)
}

func TestLargeS3ObjectIsCreatedConditionally(t *testing.T) {
	s := newFaultyServer(t, s3Settings, "")
	require.NoError(t, bucket.CreateObject(t.Context(), s, "object", []byte("first")))
	require.ErrorIs(t, bucket.CreateObject(t.Context(), s, "object", make([]byte, 17<<20)), bucket.ErrExists)
	s.requireContent(t, "first")
}

func TestRepeatedCompletionOfS3Upload(t *testing.T) {
	content := bytes.Repeat([]byte("x"), 17<<20)
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, content, 0o666))
	rival := append(bytes.Clone(content[1:]), 'y')
	for _, c := range []struct {
		name      string
		previous  []byte
		isAborted bool // Otherwise, the first completion takes effect.
	}{
		{name: "completed"},
		{name: "completed over another object", previous: rival},
		{name: "aborted", isAborted: true},
		{name: "aborted beside an object of the same size", previous: rival, isAborted: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newFaultyServer(t, s3Settings, "")
			store := s.store
			var isArmed atomic.Bool
			s.store = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				isCompletion := r.Method == http.MethodPost && r.URL.Query().Has("uploadId")
				if !isCompletion || !isArmed.Swap(false) {
					store.ServeHTTP(w, r)
					return
				}
				if c.isAborted {
					r = httptest.NewRequest(http.MethodDelete, r.URL.String(), nil)
				}
				store.ServeHTTP(httptest.NewRecorder(), r)
				w.WriteHeader(http.StatusInternalServerError)
			})
			if c.previous != nil {
				require.NoError(t, bucket.WriteObject(t.Context(), s, "object", c.previous))
			}

			isArmed.Store(true)
			err := bucket.UploadFile(t.Context(), s, file, "object")
			require.False(t, isArmed.Load(), "the upload must have had parts")
			if c.isAborted {
				require.ErrorContains(t, err, "upload s3 object")
				return
			}
			require.NoError(t, err)
			stored, err := bucket.ReadObject(t.Context(), s, "object", 20<<20)
			require.NoError(t, err)
			require.True(t, bytes.Equal(content, stored))
		})
	}
}

// A reload of the key and a backup each open a second bucket.
func TestS3BucketsKeepTheirOwnMetadata(t *testing.T) {
	const settings = ", put_user_metadata: {X-Amz-Storage-Class: STANDARD_IA, team: a}"
	for _, more := range []string{settings, settings, ""} {
		s := newFaultyServer(t, s3Settings, more)
		store := s.store
		var header atomic.Pointer[http.Header]
		s.store = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			header.Store(&r.Header)
			store.ServeHTTP(w, r)
		})
		require.NoError(t, bucket.CreateObject(t.Context(), s, "object", []byte("a")))
		require.Equal(t, more != "", header.Load().Get("X-Amz-Meta-Team") == "a")
		require.Equal(t, more != "", header.Load().Get("X-Amz-Storage-Class") == "STANDARD_IA")
	}
}
