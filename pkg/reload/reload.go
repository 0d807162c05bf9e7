// Package reload applies configuration files at run time, when they change and on request.
package reload

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// pollInterval is how often files are checked for changes. Reading them by path, unlike file system
// notifications, also detects swapped symbolic links, as in a Kubernetes volume, and works on network file systems.
const pollInterval = time.Second

// ErrTryAgain marks the failure to apply a file that may be valid.
var ErrTryAgain = errors.New("will try again")

// RetryPolls is the number of polls between the attempts to apply a file that has failed with ErrTryAgain.
const RetryPolls = 10

// Reloader applies configuration files at run time: when they change, on SIGHUP and on POST /-/reload. Each file
// succeeds or fails on its own.
type Reloader struct {
	log         *slog.Logger
	successful  *prometheus.GaugeVec
	successTime *prometheus.GaugeVec

	mu    sync.Mutex // Serializes reloads, so that older content never replaces newer content.
	files []*watchedFile
}

type watchedFile struct {
	name, path string
	read       func(path string) ([]byte, error)
	apply      func(content []byte) error
	polled     fileState // At the last poll.
	loaded     fileState // At the last attempt to apply the file, whether or not it succeeded.
	err        error     // Of the last attempt.
	retryIn    int       // The number of polls until the next attempt, or 0 for none.
	appliedAt  time.Time
}

// fileState is the content of a file, or the reason why it cannot be read.
type fileState struct{ content, err string }

func (f *watchedFile) state() fileState {
	content, err := f.read(f.path)
	if err != nil {
		return fileState{err: err.Error()}
	}
	return fileState{content: string(content)}
}

// New returns a Reloader without files. reg may be nil.
func New(log *slog.Logger, reg prometheus.Registerer) *Reloader {
	return &Reloader{
		log: log,
		successful: promauto.With(reg).NewGaugeVec(prometheus.GaugeOpts{
			Name: "varve_config_last_reload_successful",
			Help: "Whether the last attempt to reload a file succeeded. If not, its previous content stays in effect.",
		}, []string{"file"}),
		successTime: promauto.With(reg).NewGaugeVec(prometheus.GaugeOpts{
			Name: "varve_config_last_reload_success_timestamp_seconds",
			Help: "Time of the last successful reload of a file.",
		}, []string{"file"}),
	}
}

// Watch calls apply with the content of the file at path, now and on every reload. If apply fails, it must leave the
// running configuration unchanged. Its error is logged and sent to the client of /-/reload, so it must not quote
// secrets. name identifies the file in metrics. An empty path is ignored.
func (r *Reloader) Watch(name, path string, apply func(content []byte) error) error {
	return r.WatchWith(name, path, os.ReadFile, apply)
}

// WatchWith is like Watch, but gets the content from read.
func (r *Reloader) WatchWith(name, path string, read func(string) ([]byte, error), apply func([]byte) error) error {
	if path == "" {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	f := &watchedFile{name: name, path: path, read: read, apply: apply}
	r.files = append(r.files, f)
	return r.load(f, f.state())
}

func (f *watchedFile) applyState(state fileState) error {
	if state.err != "" {
		return errors.New(state.err)
	}
	return f.apply([]byte(state.content))
}

// load applies a state of the file and records the outcome. The caller must hold r.mu.
func (r *Reloader) load(f *watchedFile, state fileState) error {
	f.polled = state
	f.loaded = state
	err := f.applyState(state)
	f.err = err
	f.retryIn = 0
	if errors.Is(err, ErrTryAgain) {
		f.retryIn = RetryPolls
	}
	if err != nil {
		r.successful.WithLabelValues(f.name).Set(0)
		return fmt.Errorf("load %s file %s: %w", f.name, f.path, err)
	}
	r.successful.WithLabelValues(f.name).Set(1)
	f.appliedAt = time.Now()
	r.successTime.WithLabelValues(f.name).Set(float64(f.appliedAt.Unix()))
	return nil
}

// Reload applies all files if force is set. Otherwise it applies those that have changed and then stayed the same
// since the previous call, which skips a file that is still being written.
func (r *Reloader) Reload(force bool) (errs error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range r.files {
		state := f.state()
		changed := state != f.loaded
		settled := state == f.polled
		needsAttempt := changed || f.retryIn == 1
		due := force || (needsAttempt && settled)
		if !due {
			f.polled = state
			if f.retryIn > 1 {
				f.retryIn--
			}
			continue
		}
		if err := r.load(f, state); err != nil {
			r.log.Error("failed to reload file, keeping the running configuration", "file", f.name, "err", err)
			errs = errors.Join(errs, err)
		} else {
			r.log.Info("reloaded file", "file", f.name, "path", f.path)
		}
	}
	return errs
}

// ReloadFile applies the file of that name now, if one is watched. It leaves it to the caller to log an error.
func (r *Reloader) ReloadFile(name string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range r.files {
		if f.name == name {
			return r.load(f, f.state())
		}
	}
	return nil
}

// Failure returns the error of the last attempt to apply the file of that name, if any.
func (r *Reloader) Failure(name string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range r.files {
		if f.name == name {
			return f.err
		}
	}
	return nil
}

// Status reports whether the last reload of every file succeeded, and when a file was last applied.
func (r *Reloader) Status() (ok bool, last time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ok = true
	for _, f := range r.files {
		if f.err != nil {
			ok = false
		}
		if f.appliedAt.After(last) {
			last = f.appliedAt
		}
	}
	return ok, last
}

// Run reloads changed files, and all files on each signal from hangup, until ctx is canceled.
func (r *Reloader) Run(ctx context.Context, hangup <-chan os.Signal) {
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-hangup:
			_ = r.Reload(true) // Errors are logged.
		case <-ticker.C:
			_ = r.Reload(false)
		}
	}
}

// ServeHTTP reloads all files of this process. As in Prometheus, a failure is a 500.
func (r *Reloader) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	if req.Method != http.MethodPost && req.Method != http.MethodPut {
		w.Header().Set("Allow", "POST, PUT")
		http.Error(w, "method not allowed, use POST", http.StatusMethodNotAllowed)
		return
	}
	if err := r.Reload(true); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
	}
}
