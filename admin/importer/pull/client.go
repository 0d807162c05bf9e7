// Package pull reads raw samples from a running Prometheus, Thanos, Mimir or VictoriaMetrics.
//
// It sends one request at a time, and divides those that the server rejects until they fit the server's limits.
package pull

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Config says what to read from which server.
type Config struct {
	URL       *url.URL     // Without /api/v1.
	HTTP      *http.Client // It adds the credentials.
	Tenant    string       // The value of X-Scope-OrgID, or "".
	Selectors []block.Selector
	// Load is the fraction of the time in which a request may be running, in (0, 1].
	Load float64

	Now   func() time.Time
	Sleep func(context.Context, time.Duration) error
	// OnRetry is told why a request will be repeated or divided.
	OnRetry func(error)
}

// Client reads from one server. It is not safe for concurrent use.
type Client struct {
	Config
	API API

	// A part is what one request asks for: a selector and a length of time. See divide.go.
	//
	// INVARIANT: parts together select exactly the series of Selectors. They stay divided, so a limit of the server is
	// hit once, and not in every window.
	parts     []part
	idleUntil time.Time
	answered  time.Time // When the current response had arrived in full, or zero if that is not known.
}

// Sink receives the series of responses. A sample can be in several responses, because selectors can overlap and
// requests are repeated. Apart from such repeats, the samples of each series arrive in time order.
type Sink interface {
	// Begin starts a response. The sink must ignore its samples outside the range.
	Begin(block.TimeRange)
	// Add takes the next samples of a series.
	Add(context.Context, labels.Labels, chunkenc.Iterator) error
	// OmitHistograms notes a series with native histograms that the API cannot deliver.
	OmitHistograms(labels.Labels)
}

const (
	requestTimeout = 10 * time.Minute
	// A request that keeps failing is divided after quickAttempts. One that cannot be divided, or that is only rate
	// limited, gets patientAttempts, which outlast a restart of the server.
	quickAttempts   = 3
	patientAttempts = 10
	maxBackoff      = time.Minute
)

// Connect finds the best API that the server offers.
func Connect(ctx context.Context, cfg Config) (_ *Client, err error) {
	c := &Client{Config: cfg}
	// An outage must not change the API, because the same series can have other labels in the next one. A proxy may
	// respond with 404 until its server is up, so rejections count only once the server has answered.
	err = c.selectAPI(ctx)
	// The server is now known to be up, so try the preferred APIs once more.
	if err == nil && c.API.Name != apis()[0].Name {
		err = c.selectAPI(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", c, err)
	}
	for _, s := range cfg.Selectors {
		c.parts = append(c.parts, part{selector: s, span: c.API.Window.Milliseconds()})
	}
	return c, nil
}

// selectAPI sets c.API to the first one that the server does not reject.
func (c *Client) selectAPI(ctx context.Context) (err error) {
	for _, api := range apis() {
		c.API = api
		err = c.probePresent(ctx)
		if err == nil || isTransient(err) {
			break
		}
	}
	return err
}

// probePresent checks that the server answers, without reading any of its history.
func (c *Client) probePresent(ctx context.Context) error {
	now := c.Now().UnixMilli()
	return c.probe(ctx, quickAttempts, block.TimeRange{From: now - 1, To: now})
}

// probe asks for a metric that does not exist.
func (c *Client) probe(ctx context.Context, attempts int, tr block.TimeRange) error {
	nothing := block.Selector{labels.MustNewMatcher(labels.MatchEqual, "__name__", "varve_import_probe")}
	return c.retry(ctx, attempts, func(ctx context.Context) error { return c.API.read(c, ctx, nothing, tr, discard{}) })
}

// String returns the server's URL without credentials.
func (c *Client) String() string {
	u := url.URL{Scheme: c.URL.Scheme, Host: c.URL.Host, Path: strings.TrimRight(c.URL.Path, "/")}
	return u.String()
}

// Read passes all selected samples in a window to sink. The window should not exceed that of the API. Read returns a
// series.Corrupt error if the server is up but cannot deliver this window, so that others are worth trying.
func (c *Client) Read(ctx context.Context, window block.TimeRange, sink Sink) error {
	undivided := slices.Clone(c.parts)
	err := c.readParts(ctx, window, sink)
	if err == nil {
		return nil
	}
	c.parts = undivided // Smaller requests did not help.
	// mayBeTooLarge rules out the errors that would hit any window, such as bad credentials, and the probe rules out an
	// outage. What remains is blamed on the data of this window.
	if mayBeTooLarge(err) && c.probePresent(ctx) == nil {
		return series.Errorf(series.Corrupt, "%w", err)
	}
	return err
}

// readParts reads each part in turn. It replaces a part that fails by smaller ones, and continues with the first.
func (c *Client) readParts(ctx context.Context, window block.TimeRange, sink Sink) error {
	for i := 0; i < len(c.parts); {
		err := c.readPart(ctx, c.parts[i], window, sink)
		if err == nil {
			i++
			continue
		}
		failure := fmt.Errorf("read from %s at %s: %w", c, cliutil.Time(window.From), err)
		if ctx.Err() != nil || !mayBeTooLarge(err) {
			return failure
		}
		c.OnRetry(err)
		smaller, err := c.divide(ctx, c.parts[i], window)
		if err != nil || len(smaller) == 0 {
			return errors.Join(failure, err)
		}
		c.parts = slices.Replace(c.parts, i, i+1, smaller...)
	}
	return nil
}

func (c *Client) readPart(ctx context.Context, p part, window block.TimeRange, sink Sink) error {
	for from := window.From; from < window.To; from += p.span {
		tr := block.TimeRange{From: from, To: min(from+p.span, window.To)}
		err := c.retry(ctx, quickAttempts, func(ctx context.Context) error {
			sink.Begin(tr)
			return c.API.read(c, ctx, p.selector, tr, sink)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// retry runs a request until it succeeds or has used up its attempts, and keeps the server's load within Config.Load.
func (c *Client) retry(ctx context.Context, attempts int, request func(context.Context) error) error {
	for n := 1; ; n++ {
		if err := c.Sleep(ctx, c.idleUntil.Sub(c.Now())); err != nil {
			return err
		}
		start := c.Now()
		c.answered = time.Time{}
		requestCtx, cancel := context.WithTimeout(ctx, requestTimeout)
		err := request(requestCtx)
		cancel()

		// With a Load of 0.25, a request that kept the server busy for 1s is followed by a pause of 3s.
		busy := cmp.Or(c.answered, c.Now()).Sub(start)
		c.idleUntil = start.Add(time.Duration(float64(busy) / c.Load))

		status := statusOf(err)
		if status.code == http.StatusTooManyRequests {
			attempts = patientAttempts
		}
		if !isTransient(err) || ctx.Err() != nil || n >= attempts {
			return err
		}
		c.OnRetry(err)
		backoff := loop.Backoff(time.Second, maxBackoff, n-1)
		c.idleUntil = c.idleUntil.Add(cmp.Or(status.retryAfter, backoff))
	}
}

// statusError is a response that has no samples to read.
type statusError struct {
	code       int
	message    string
	retryAfter time.Duration
}

func (e statusError) Error() string { return e.message }

// statusOf returns the zero value for other errors, such as a broken connection.
func statusOf(err error) statusError {
	status, _ := errors.AsType[statusError](err)
	return status
}

// isTransient reports whether a request has failed, but could succeed unchanged.
func isTransient(err error) bool {
	code := statusOf(err).code
	isServerFault := code >= http.StatusInternalServerError && code != http.StatusNotImplemented
	return err != nil && (code == 0 || code == http.StatusTooManyRequests || isServerFault)
}

// mayBeTooLarge reports whether a smaller request could succeed. Servers report their limits with 400, 413, 422, 500 or
// 503, or by ending a response early.
func mayBeTooLarge(err error) bool {
	switch statusOf(err).code {
	case http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound, http.StatusTooManyRequests:
		return false
	}
	return true
}

// IsDenied reports whether the server wants other credentials or a tenant.
func IsDenied(err error) bool {
	code := statusOf(err).code
	return code == http.StatusUnauthorized || code == http.StatusForbidden
}

// request is an HTTP request to the server: a POST if it has a body.
type request struct {
	endpoint string // Under /api/v1.
	params   url.Values
	header   http.Header
	body     string
	accept   string // The prefix of the response's content type.
}

func formRequest(endpoint, accept string, form url.Values) request {
	header := http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}
	return request{endpoint: endpoint, header: header, body: form.Encode(), accept: accept}
}

// send returns the body of a successful response, which the caller must close.
func (c *Client) send(ctx context.Context, r request) (io.ReadCloser, error) {
	target := c.URL.JoinPath("api/v1", r.endpoint)
	method := http.MethodGet
	target.RawQuery = r.params.Encode()
	target.User = nil // Errors quote the URL, and a user name can be a token.
	if r.body != "" {
		method = http.MethodPost
	}
	req, err := http.NewRequestWithContext(ctx, method, target.String(), strings.NewReader(r.body))
	if err != nil {
		return nil, err
	}
	if r.header != nil {
		req.Header = r.header
	}
	req.Header.Set("User-Agent", "varve-import")
	if user := c.URL.User; user != nil {
		password, _ := user.Password()
		req.SetBasicAuth(user.Username(), password)
	}
	if c.Tenant != "" {
		req.Header.Set(tenant.Header, c.Tenant)
	}

	resp, err := c.HTTP.Do(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode == http.StatusOK && strings.HasPrefix(resp.Header.Get("Content-Type"), r.accept) {
		return c.readAhead(resp.Body)
	}
	defer resp.Body.Close()
	return nil, newStatusError(r, resp)
}

const readAheadBytes = 64 << 20

// readAhead lets the server finish all but the largest responses at its own speed. Decoding, which is slower, then
// takes place during the server's pause.
func (c *Client) readAhead(body io.ReadCloser) (io.ReadCloser, error) {
	start, err := io.ReadAll(io.LimitReader(body, readAheadBytes))
	if err != nil {
		return nil, errors.Join(fmt.Errorf("read response: %w", err), body.Close())
	}
	if len(start) < readAheadBytes {
		c.answered = c.Now()
	}
	return struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(start), body), body}, nil
}

func newStatusError(r request, resp *http.Response) error {
	body, _ := io.ReadAll(io.LimitReader(resp.Body, 1<<20))
	text := strings.TrimSpace(string(body))
	const kept = 300
	if len(text) > 2*kept { // Servers quote the whole selector before they give the reason.
		text = text[:kept] + " ... " + text[len(text)-kept:]
	}
	message := fmt.Sprintf("/api/v1/%s: %s: %q", r.endpoint, resp.Status, text)
	if resp.StatusCode < http.StatusBadRequest || resp.StatusCode == http.StatusNotFound {
		message += "; use the URL that a Prometheus data source in Grafana would have, such as http://mimir:8080/prometheus"
	}
	seconds, _ := strconv.Atoi(resp.Header.Get("Retry-After"))
	retryAfter := time.Duration(max(seconds, 0)) * time.Second
	return statusError{code: resp.StatusCode, message: message, retryAfter: min(retryAfter, requestTimeout)}
}

// discard is the Sink for probes, of which only the success matters.
type discard struct{}

func (discard) Begin(block.TimeRange)                                       {}
func (discard) Add(context.Context, labels.Labels, chunkenc.Iterator) error { return nil }
func (discard) OmitHistograms(labels.Labels)                                {}
