package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// samplesWrittenHeader is mandatory in a response to remote write 2.0.
const samplesWrittenHeader = "X-Prometheus-Remote-Write-Samples-Written"

// post sends an encoded remote write request once.
func (e endpoint) post(ctx context.Context, req []byte) error {
	header := http.Header{}
	remotewrite.SetRequestHeaders(header, e.protocol)
	_, response, err := e.exchange(ctx, http.MethodPost, e.writeURL, header, req)
	if err != nil {
		return err
	}
	// A store that knows only 1.0 may decode a 2.0 request as an empty one, and acknowledge it.
	if e.protocol == remotewrite.Protocol2 && response.Get(samplesWrittenHeader) == "" {
		return errors.New("the store does not support this version: its response lacks " + samplesWrittenHeader)
	}
	return nil
}

// write sends req, and retries for a while after 429 and 5xx.
func (e endpoint) write(ctx context.Context, req []byte) (retries int, _ error) {
	const maxRetries, backoff = 600, 50 * time.Millisecond
	for ; ; retries++ {
		err := e.post(ctx, req)
		if err == nil {
			return retries, nil
		}
		var rejected *statusError
		retryable := errors.As(err, &rejected) && (rejected.status == http.StatusTooManyRequests || rejected.status >= 500)
		if !retryable || retries == maxRetries {
			return retries, fmt.Errorf("send remote write %d.0: %w", e.protocol, err)
		}
		if err := loop.Sleep(ctx, backoff); err != nil {
			return retries, err
		}
	}
}

// writeSeries sends one series after another, so Varve accepts only a short time range this way: the start of each
// series arrives after the end of the previous one, and must not be too old by then. Use replay for longer ranges.
func (e endpoint) writeSeries(ctx context.Context, set []memSeries) error {
	const batchSize = 100_000
	enc := remotewrite.NewEncoder(e.protocol)
	pending := 0
	for i, s := range set {
		enc.Series(series.AppendLabels(nil, s.Labels))
		for k, t := range s.Times {
			enc.Sample(0, t, s.Values[k])
		}
		pending += len(s.Times)
		if pending >= batchSize || i == len(set)-1 {
			if _, err := e.write(ctx, bytes.Clone(enc.Snappy())); err != nil {
				return err
			}
			enc.Reset()
			pending = 0
		}
	}
	return nil
}

// replay sends the series in time order, 30 minutes at once, and calls flush, if any, after each part.
func (e endpoint) replay(ctx context.Context, set []memSeries, flush func(context.Context) error) error {
	const step = 30 * 60 * 1000
	first, last, _ := realdata.Bounds(set)
	for from := first; from <= last; from += step {
		if err := e.writeSeries(ctx, realdata.Between(set, from, from+step)); err != nil {
			return err
		}
		if flush == nil {
			continue
		}
		if err := flush(ctx); err != nil {
			return err
		}
	}
	return nil
}
