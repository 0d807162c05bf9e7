package client

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/secret"
)

// serverFlags select a server and a tenant, for the commands that use the HTTP API.
type serverFlags struct {
	URL    string `default:"http://127.0.0.1:9433" env:"VARVE_URL" placeholder:"URL" help:"Address of a server with the querier role. The environment variable VARVE_URL also sets it."`
	Tenant string `placeholder:"NAME" help:"Tenant. Defaults to the credential's only tenant, or else the server's default tenant."`

	cliutil.ClientFlags
}

// defaultURL is the default of serverFlags.URL.
const defaultURL = "http://127.0.0.1:9433"

// tenantFlag and connectionFlags return what to append to a printed command, so that it reaches the same tenant and
// the same server as this one.
func (f *serverFlags) tenantFlag() string { return optionalFlag("--tenant=", f.Tenant) }

func (f *serverFlags) connectionFlags() (flags string) {
	if f.URL != cmp.Or(os.Getenv("VARVE_URL"), defaultURL) {
		flags = optionalFlag("--url=", secret.Scrub(f.URL))
	}
	return flags + optionalFlag("--token-file=", f.TokenFile) + optionalFlag("--tls.ca-file=", f.CAFile) +
		optionalFlag("--tls.cert-file=", f.CertFile) + optionalFlag("--tls.key-file=", f.KeyFile)
}

func optionalFlag(prefix, value string) string {
	if value == "" {
		return ""
	}
	return " " + cliutil.Command(prefix+value)
}

// do sends a request to an endpoint under /api/v1. The caller must close the body of the response.
func (f *serverFlags) do(
	ctx context.Context, method, endpoint string, params url.Values, header http.Header, body []byte,
) (*http.Response, error) {
	address, err := secret.ParseURL(f.URL)
	if err != nil {
		return nil, fmt.Errorf("--url or VARVE_URL: %w", err)
	}
	target := address.JoinPath("api/v1", endpoint)
	target.RawQuery = params.Encode()
	req, err := http.NewRequestWithContext(ctx, method, target.String(), bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	maps.Copy(req.Header, header)
	req.Close = true

	client, err := f.Client(f.Tenant)
	if err != nil {
		return nil, err
	}
	resp, err := client.Do(req)
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "dial" && ctx.Err() == nil {
		return nil, fmt.Errorf("no server answers at %s (%w); start Varve, or set its address with --url or VARVE_URL",
			secret.Scrub(f.URL), op.Err)
	}
	if err != nil {
		return resp, err
	}
	if resp.StatusCode == http.StatusUnauthorized {
		defer resp.Body.Close()
		return nil, fmt.Errorf("%w; pass a valid token with --token-file or VARVE_TOKEN", responseError(resp))
	}
	return resp, nil
}

// call is like do for a POST request, but returns the message of an unsuccessful response as an error.
func (f *serverFlags) call(
	ctx context.Context, endpoint string, params url.Values, header http.Header, body []byte,
) (io.ReadCloser, error) {
	return successBody(f.do(ctx, http.MethodPost, endpoint, params, header, body))
}

// get is like call for a GET request.
func (f *serverFlags) get(ctx context.Context, endpoint string, params url.Values) (io.ReadCloser, error) {
	return successBody(f.do(ctx, http.MethodGet, endpoint, params, nil, nil))
}

func successBody(resp *http.Response, err error) (io.ReadCloser, error) {
	if err != nil {
		return nil, err
	}
	if resp.StatusCode < http.StatusMultipleChoices {
		return resp.Body, nil
	}
	defer resp.Body.Close()
	return nil, responseError(resp)
}

// decode reads and closes the result of call.
func decode[T any](body io.ReadCloser, err error) (response httpapi.Response[T], _ error) {
	if err != nil {
		return response, err
	}
	defer body.Close()
	if response, err = httpapi.Read[T](body); err != nil {
		return response, fmt.Errorf("read the response: %w", err)
	}
	return response, nil
}

// responseError returns the status and the message of an unsuccessful response.
func responseError(resp *http.Response) error {
	text, _ := io.ReadAll(io.LimitReader(resp.Body, 64<<10))
	failure := httpapi.Response[any]{Error: strings.TrimSpace(string(text))}
	_ = json.Unmarshal(text, &failure) // If the body is not JSON, all of its text remains the message.
	return fmt.Errorf("%s: %s", resp.Status, failure.Error)
}

var errNoEndpoint = errors.New("no such endpoint")

// fetch gets an endpoint under /api/v1, and decodes its data. It fails with errNoEndpoint if the server does not know
// it, or does not respond as an API does.
func (f *serverFlags) fetch(ctx context.Context, endpoint string, params url.Values, data any) error {
	resp, err := f.do(ctx, http.MethodGet, endpoint, params, nil, nil)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK && resp.StatusCode != http.StatusNotFound {
		return responseError(resp)
	}
	response := httpapi.Response[any]{Data: data}
	err = json.NewDecoder(resp.Body).Decode(&response)
	if resp.StatusCode == http.StatusNotFound || err != nil {
		return fmt.Errorf("get /api/v1/%s: %w", endpoint, errNoEndpoint)
	}
	return nil
}

// vector runs an instant query. params may set further parameters, such as the time.
func (f *serverFlags) vector(ctx context.Context, query string, params url.Values) (model.Vector, error) {
	form := url.Values{"query": {query}}
	maps.Copy(form, params)
	header := http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}
	resp, err := decode[struct{ Result model.Vector }](f.call(ctx, "query", nil, header, []byte(form.Encode())))
	return resp.Data.Result, err
}
