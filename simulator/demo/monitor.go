package demo

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/textparse"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// Monitor scrapes the Varve at url once, and writes the samples back to its default tenant with the timestamp t.
func Monitor(ctx context.Context, url string, t time.Time) error {
	scrape, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/metrics", nil)
	if err != nil {
		return err
	}
	page, err := do(scrape)
	if err != nil {
		return err
	}

	enc := remotewrite.NewEncoder(remotewrite.Protocol1)
	parser := textparse.NewPromParser(page, labels.NewSymbolTable(), false)
	for {
		entry, err := parser.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return fmt.Errorf("parse %s: %w", scrape.URL, err)
		}
		if entry == textparse.EntrySeries {
			var ls labels.Labels
			parser.Labels(&ls)
			_, _, v := parser.Series()
			ls = labels.NewBuilder(ls).Set("job", "varve").Set("instance", scrape.Host).Labels()
			enc.Series(series.AppendLabels(nil, ls))
			enc.Sample(0, t.UnixMilli(), v)
		}
	}

	write, err := http.NewRequestWithContext(ctx, http.MethodPost, url+"/api/v1/write", bytes.NewReader(enc.Snappy()))
	if err != nil {
		return err
	}
	remotewrite.SetRequestHeaders(write.Header, remotewrite.Protocol1)
	_, err = do(write)
	return err
}

// IsReady reports whether the Varve at url serves requests.
func IsReady(ctx context.Context, url string) bool {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/-/ready", nil)
	if err != nil {
		return false
	}
	_, err = do(req)
	return err == nil
}

func do(req *http.Request) ([]byte, error) {
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return body, err
	}
	if resp.StatusCode/100 != 2 {
		return body, fmt.Errorf("%s %s: %s: %.200s", req.Method, req.URL, resp.Status, body)
	}
	return body, nil
}
