package distributor

import (
	"errors"
	"fmt"
	"io"
	"math"
	"mime"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Remote write 2.0 response headers.
const (
	samplesWrittenHeader    = "X-Prometheus-Remote-Write-Samples-Written"
	histogramsWrittenHeader = "X-Prometheus-Remote-Write-Histograms-Written"
	exemplarsWrittenHeader  = "X-Prometheus-Remote-Write-Exemplars-Written"
)

// errUnsupportedMedia is wrapped by errors that map to HTTP 415.
var errUnsupportedMedia = errors.New("unsupported media type")

func (d *Distributor) serveRemoteWrite(w http.ResponseWriter, r *http.Request) {
	start := d.now()
	req := d.getRequest()
	defer d.putRequest(req)

	var res series.AppendResult
	p, err := d.handleRemoteWrite(w, r, req, &res)
	if p == remotewrite.Protocol2 {
		setWrittenHeaders(w.Header(), &res)
	}

	code := http.StatusNoContent
	switch {
	case err != nil:
		d.recordRefusal(r.Context(), req, err)
		code = d.errorStatus(w.Header(), r, err)
		http.Error(w, err.Error(), code)
	case res.Rejected.Total() > 0:
		code = d.rejectionStatus(w.Header(), &res)
		http.Error(w, res.Rejected.Error(), code)
	default:
		w.WriteHeader(code)
	}
	d.metrics.observe(fmt.Sprintf("remote_write_%d", p), code, d.now().Sub(start))
}

// handleRemoteWrite reads and stores a request. It returns the protocol version, or 1.0 if negotiation fails.
func (d *Distributor) handleRemoteWrite(
	w http.ResponseWriter, r *http.Request, req *request, res *series.AppendResult,
) (remotewrite.Protocol, error) {
	p, err := negotiate(r.Header)
	if err != nil {
		return p, err
	}
	t, err := d.receive(w, r, req)
	if err != nil {
		return p, err
	}
	req.decoded, err = remotewrite.Decompress(req.decoded, req.body, d.cfg.MaxDecodedBytes, req.memory.grow)
	if err != nil {
		return p, err
	}
	if err := d.scan(t, req, p, req.decoded); err != nil {
		return p, err
	}
	return p, d.commit(r.Context(), t, req, res)
}

// admit returns the state of the request's tenant. It fails, before the body is read, if the appender is unavailable or
// the tenant is rate-limited.
func (d *Distributor) admit(w http.ResponseWriter, r *http.Request) (*tenantState, error) {
	name, err := tenant.FromContext(r.Context())
	if err != nil {
		return nil, err
	}
	if err := d.appender.Admit(); err != nil {
		return nil, err
	}
	now := d.now()
	t := d.tenants.get(name, now)
	if wait := t.limiter.retryAfter(now); wait > 0 {
		t.usage.rateLimited.Add(1)
		t.losses.add(lossKey{reason: series.ReasonRateLimited}, now)
		setRetryAfter(w.Header(), wait)
		return nil, series.Errorf(series.Limited, "tenant %s exceeded the ingestion rate limit of %s, retry in %s",
			name, t.limiter, wait)
	}
	return t, nil
}

// negotiate returns the protocol version that the headers select, defaulting to 1.0. As in Prometheus, a missing
// Content-Encoding means snappy, the only encoding that the specifications define.
func negotiate(h http.Header) (remotewrite.Protocol, error) {
	enc := strings.TrimSpace(strings.Join(h.Values("Content-Encoding"), ","))
	if enc != "" && !strings.EqualFold(enc, "snappy") {
		return remotewrite.Protocol1, unsupportedMedia("Content-Encoding", enc, "snappy")
	}
	contentType := strings.TrimSpace(h.Get("Content-Type"))
	if contentType == "" {
		return remotewrite.Protocol1, nil
	}
	media, params, err := mime.ParseMediaType(contentType)
	if err != nil || media != typeProtobuf {
		return remotewrite.Protocol1, unsupportedMedia("Content-Type", contentType, typeProtobuf)
	}
	message, named := params["proto"]
	switch {
	case !named, strings.EqualFold(message, "prometheus.WriteRequest"):
		return remotewrite.Protocol1, nil
	case strings.EqualFold(message, "io.prometheus.write.v2.Request"):
		return remotewrite.Protocol2, nil
	}
	return remotewrite.Protocol1, unsupportedMedia("Content-Type", contentType,
		"proto=prometheus.WriteRequest or proto=io.prometheus.write.v2.Request")
}

func unsupportedMedia(header, got, want string) error {
	return series.Errorf(series.Invalid, "%w: %s is %.80q, expected %s", errUnsupportedMedia, header, got, want)
}

// receive admits a request, reads its compressed body, up to MaxBodyBytes, into req's buffer, and prepares req for the
// tenant, whose state it returns.
func (d *Distributor) receive(w http.ResponseWriter, r *http.Request, req *request) (*tenantState, error) {
	t, err := d.admit(w, r)
	if err != nil {
		return nil, err
	}
	req.privilege = clientPrivilege(r.Context())
	req.memory = d.reserve(fair.Writer(r.Context(), t.name))

	if r.ContentLength > int64(d.cfg.MaxBodyBytes) {
		return nil, tooLarge(r.ContentLength, d.cfg.MaxBodyBytes)
	}
	body := newDeadlineReader(w, r, d.cfg.bodyStallTimeout)
	hint := max(int(r.ContentLength), 0)
	req.body, err = readAll(body, req.body, hint, d.cfg.MaxBodyBytes, req.memory.grow)
	if err != nil {
		return nil, err
	}

	// Make the request reject samples that tombstones would hide. This also refreshes the catalog, from which checkOpen
	// learns whether the whole tenant has been deleted.
	d.setTombstones(t, req)
	return t, d.checkOpen(r.Context(), t)
}

func tooLarge(size int64, limit int) error {
	return series.Errorf(series.Invalid, "body has %d bytes, limit is %d: %w", size, limit, remotewrite.ErrTooLarge)
}

// Bounds on the initial size of a body buffer, in bytes. Content-Length is untrusted, so memory beyond maxRead is only
// reserved as the data arrives.
const (
	minRead = 16 << 10
	maxRead = 128 << 10
)

// readAll reads r to EOF, reusing buf, and fails if there are more than limit bytes. hint is the expected size. It
// calls grow to reserve memory before using it.
func readAll(r io.Reader, buf []byte, hint, limit int, grow func(int) error) ([]byte, error) {
	buf = buf[:0]
	reserved := 0
	want := min(hint+1, maxRead) // The extra byte detects EOF without growing the buffer.
	want = max(want, minRead)
	for {
		want = min(want, limit+1) // One byte beyond the limit proves that the body is too large.
		if want > reserved {
			if err := grow(want - reserved); err != nil {
				return buf, err
			}
			reserved = want
		}
		if cap(buf) < reserved {
			buf = append(make([]byte, 0, reserved), buf...) // Unlike slices.Grow, this allocates no more than is reserved.
		}

		n, err := r.Read(buf[len(buf):reserved])
		buf = buf[:len(buf)+n]
		switch {
		case len(buf) > limit:
			return buf, series.Errorf(series.Invalid, "body exceeds the limit of %d bytes: %w", limit, remotewrite.ErrTooLarge)
		case err == io.EOF:
			return buf, nil
		case err != nil:
			return buf, bodyError(len(buf), err)
		}
		if len(buf) == reserved {
			want = 2 * reserved
		}
	}
}

// bodyError blames the sender for a read error, unless it has a series.Kind, as those of deadlineReader do.
func bodyError(n int, err error) error {
	if _, classified := errors.AsType[*series.Error](err); classified {
		return err
	}
	return series.Errorf(series.Invalid, "read body after %d bytes: %w", n, err)
}

// setWrittenHeaders reports how much was written. Deliberately dropped exemplars count as written, because Prometheus
// logs an error for every response that reports less than it sent, and its operator could not act on that error.
func setWrittenHeaders(h http.Header, res *series.AppendResult) {
	exemplars := res.Exemplars + res.Dropped.Count(droppedByPolicy...)
	h.Set(samplesWrittenHeader, strconv.Itoa(res.Samples))
	h.Set(histogramsWrittenHeader, strconv.Itoa(res.Histograms))
	h.Set(exemplarsWrittenHeader, strconv.Itoa(exemplars))
}

// droppedByPolicy lists the reasons for which Varve chooses not to store an exemplar, as opposed to dropping it with a
// rejected series.
var droppedByPolicy = []series.Reason{
	series.ReasonExemplarInvalid, series.ReasonExemplarTooLong, series.ReasonExemplarNoSeries,
	series.ReasonExemplarsDisabled, series.ReasonTooFarInFuture,
}

// rejectionStatus returns the HTTP status of a partially rejected request and sets Retry-After if needed.
func (d *Distributor) rejectionStatus(h http.Header, res *series.AppendResult) int {
	if d.cfg.RetrySeriesLimit && res.Rejected.Count(series.ReasonSeriesLimit) > 0 {
		setRetryAfter(h, d.cfg.retryAfter)
		return http.StatusTooManyRequests
	}
	return http.StatusBadRequest
}

// errorStatus returns the HTTP status for err and sets the accompanying headers. It logs only internal errors, and
// leaves the others for the sender to log.
func (d *Distributor) errorStatus(h http.Header, r *http.Request, err error) int {
	switch {
	case errors.Is(err, errUnsupportedMedia):
		return http.StatusUnsupportedMediaType
	case errors.Is(err, remotewrite.ErrTooLarge):
		return http.StatusRequestEntityTooLarge
	}
	code := httpapi.StatusOfKind(series.KindOf(err)).Code
	switch code {
	case http.StatusTooManyRequests:
		setRetryAfter(h, d.cfg.retryAfter)
	case http.StatusServiceUnavailable:
		setRetryAfter(h, d.cfg.retryAfter)
		// Force a reconnect, which may land on a distributor that can reach more ingesters than this one.
		h.Set("Connection", "close")
	case http.StatusInternalServerError:
		d.logger.Error("write request failed", "path", r.URL.Path, "remote", r.RemoteAddr, "err", err)
	}
	return code
}

// setRetryAfter sets the header, unless it already has a more specific value.
func setRetryAfter(h http.Header, wait time.Duration) {
	if h.Get("Retry-After") != "" {
		return
	}
	seconds := int(math.Ceil(wait.Seconds()))
	h.Set("Retry-After", strconv.Itoa(seconds))
}
