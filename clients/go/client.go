// Package broky is the Go client of the broky message broker: messages, jobs and values.
//
// It uses the HTTP API, so any node answers any request. The client only chooses a node, and repeats requests safely.
// Each call retries at all servers until [Options.Timeout] or the end of its context, and takes effect once. A failed
// call returns an [*Error].
package broky

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	attemptTimeout = 3 * time.Second // the first wait for an answer; it grows when all servers are this slow
	pauseMin       = 200 * time.Millisecond
	pauseMax       = 3 * time.Second
	timeoutDefault = 30 * time.Second
	timeoutMax     = 100 * time.Second // a queue recognises a repeated request for two minutes
	producersMax   = 32                // a vbucket remembers 1,024 producers of all clients
)

// Options configure a [Client]. The zero value reads the environment.
type Options struct {
	// Servers are URLs of nodes or proxies; "host:port" means http. Default: BROKY_SERVER, or 127.0.0.1:7400.
	Servers []string
	// Token identifies the client. Default: BROKY_TOKEN.
	Token string
	// TokenFunc returns a fresh token, and replaces Token. The client calls it again when a node refuses the token.
	// Several goroutines can call it at the same time.
	TokenFunc func(context.Context) (string, error)
	// HTTPClient has the settings for TLS and proxies. Its Timeout must be zero, because it would end subscriptions.
	HTTPClient *http.Client
	// Timeout is how long a call retries: at most 100 s. Default: 30 s.
	Timeout time.Duration
}

// A Client is safe for concurrent use. All its requests go to one server until that server fails.
type Client struct {
	servers   []string // each ends with /v1/
	turn      atomic.Uint32
	http      *http.Client
	timeout   time.Duration
	tokenFunc func(context.Context) (string, error)
	token     atomic.Pointer[string] // nil until tokenFunc has supplied one
	producers producers
}

// New returns a client. It sends nothing until its first call, and needs no closing. New fails only for invalid options.
func New(options Options) (*Client, error) {
	c := &Client{http: options.HTTPClient, timeout: cmp.Or(options.Timeout, timeoutDefault), tokenFunc: options.TokenFunc}
	if c.timeout < 0 || c.timeout > timeoutMax {
		return nil, malformed("Timeout must be 0 to %v", timeoutMax)
	}
	if c.http == nil {
		c.http = &http.Client{Transport: &http.Transport{
			Proxy:               http.ProxyFromEnvironment,
			MaxIdleConnsPerHost: 2 * producersMax,
			IdleConnTimeout:     time.Minute, // a node closes an idle connection after 75 s
		}}
	}
	if c.http.Timeout != 0 {
		return nil, malformed("HTTPClient.Timeout would end subscriptions: use Options.Timeout")
	}
	servers := options.Servers
	if len(servers) == 0 {
		servers = strings.Split(cmp.Or(os.Getenv("BROKY_SERVER"), "127.0.0.1:7400"), ",")
	}
	for _, server := range servers {
		root, err := rootOf(server)
		if err != nil {
			return nil, err
		}
		c.servers = append(c.servers, root)
	}
	if c.tokenFunc == nil {
		token, err := checkToken(cmp.Or(options.Token, os.Getenv("BROKY_TOKEN")))
		if err != nil {
			return nil, err
		}
		c.token.Store(&token)
	}
	c.turn.Store(uint32(rand.IntN(len(c.servers))))
	c.producers.places = make(chan struct{}, producersMax)
	return c, nil
}

func rootOf(server string) (string, error) {
	text := strings.TrimSpace(server)
	if !strings.Contains(text, "://") {
		text = "http://" + text
	}
	parsed, err := url.Parse(text)
	if err != nil || parsed.Host == "" || parsed.Scheme != "http" && parsed.Scheme != "https" {
		return "", malformed("the server %q is no URL such as https://broky.example", server)
	}
	return strings.TrimSuffix(text, "/") + "/v1/", nil
}

func checkToken(token string) (string, error) {
	token = strings.TrimSpace(token)
	if strings.ContainsFunc(token, func(r rune) bool { return r < '!' || r > '~' }) {
		return "", malformed("a token must be a text of visible ASCII characters")
	}
	return token, nil
}

// A request is sent until it succeeds, or a retry cannot help.
type request struct {
	method string // default: POST
	path   string
	query  query
	body   []byte
	// wait is the time that the node may wait on purpose.
	wait time.Duration
	// silence is the first limit for the node's silence. Default: attemptTimeout.
	silence time.Duration
	// No attempt begins after the deadline. Default: after the client's timeout.
	deadline time.Time
	// onHead learns that an answer has begun to arrive. It can be nil.
	onHead func()
	// onOutage learns that each server has failed once, while the retries continue. It can be nil.
	onOutage func(error)
	// outlivesContext lets an attempt end by itself. The context then only ends the retries.
	outlivesContext bool
	// accept reads an answer, and returns its failure. Default: any result with the status 200.
	accept func(answer) *Error
}

type answer struct {
	server string
	status int
	header http.Header
	body   []byte
}

func (c *Client) do(ctx context.Context, r request) error {
	if r.accept == nil {
		r.accept = into(&struct{}{})
	}
	begun := time.Now()
	deadline := cmp.Or(r.deadline, begun.Add(c.timeout))
	failedServers := 0
	var failure *Error
	isUnknown := false
	for failures, timeouts := 0, 0; ; failures++ {
		token, isFresh, err := c.credentials(ctx, deadline)
		if err != nil {
			failure = err
			break
		}
		turn := c.turn.Load()
		limits := patience{further: cmp.Or(r.silence, attemptTimeout) << min(timeouts/len(c.servers), 8)}
		limits.first = r.wait + min(limits.further, time.Until(deadline))
		limits.upload = timeoutMax - time.Since(begun)
		if timeouts == 0 && time.Until(deadline) > 2*firstUpload {
			limits.upload = firstUpload
		}
		err = c.attempt(ctx, r, c.server(turn), *token, limits)
		if err == nil {
			return nil
		}
		if errors.Is(err, context.DeadlineExceeded) {
			timeouts++
		}
		isUnknown = isUnknown || err.Unknown
		failure = moreTelling(failure, err)
		if !c.renewToken(err, token, isFresh) {
			if !err.Retry || err.Code == CodeBacklogFull {
				break
			}
			c.turn.CompareAndSwap(turn, turn+1)
			if failedServers++; failedServers == len(c.servers) && r.onOutage != nil && ctx.Err() == nil {
				reported := *failure
				r.onOutage(&reported)
			}
		}
		// Each server gets its first attempt at once.
		if !sleep(ctx, min(pause(failures+1-len(c.servers)), time.Until(deadline))) {
			failure.err = ctx.Err()
			break
		}
		if !time.Now().Before(deadline) {
			break
		}
	}
	// A failed condition is the outcome of all attempts.
	failure.Unknown = isUnknown && r.method != http.MethodGet && failure.Cause != CauseConditionFailed
	return failure
}

func (c *Client) send(ctx context.Context, r request, server, token string, header http.Header) (*http.Response, *Error) {
	target := server + r.path + "?" + url.Values(r.query).Encode()
	outgoing, err := http.NewRequestWithContext(ctx, cmp.Or(r.method, http.MethodPost), target, bytes.NewReader(r.body))
	if err != nil {
		return nil, malformed("%v", err)
	}
	if token != "" {
		header.Set("Authorization", "Bearer "+token)
	}
	outgoing.Header = header
	response, err := c.http.Do(outgoing)
	if err != nil {
		return nil, unreachable(server, err)
	}
	return response, nil
}

func readAnswer(server string, response *http.Response) (answer, *Error) {
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return answer{}, unreachable(server, err)
	}
	return answer{server, response.StatusCode, response.Header, body}, nil
}

func (c *Client) server(turn uint32) string {
	return c.servers[turn%uint32(len(c.servers))]
}

// credentials returns the present token, and whether it was fetched for this call.
func (c *Client) credentials(ctx context.Context, deadline time.Time) (*string, bool, *Error) {
	if token := c.token.Load(); token != nil {
		return token, false, nil
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	token, err := c.tokenFunc(ctx)
	if err == nil {
		token, err = checkToken(token)
	}
	if err != nil {
		return nil, false, &Error{Code: CodeNoToken, Reason: fmt.Sprint("TokenFunc has failed: ", err), Retry: true, err: err}
	}
	c.token.Store(&token)
	return &token, true, nil
}

// renewToken forgets a refused token, and reports whether a new one can help.
func (c *Client) renewToken(failure *Error, token *string, isFresh bool) bool {
	if failure.Code != CodeUnauthenticated || c.tokenFunc == nil {
		return false
	}
	c.token.CompareAndSwap(token, nil)
	return failure.Cause == "TOKEN_EXPIRED" || !isFresh
}

// pause is random, so that the clients of a dead node spread over time.
func pause(failures int) time.Duration {
	if failures < 0 {
		return 0
	}
	return rand.N(min(pauseMax, pauseMin<<min(failures, 8)))
}

// sleep returns false when the context has ended.
func sleep(ctx context.Context, duration time.Duration) bool {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	}
	return ctx.Err() == nil
}

// query holds the parameters of a request.
type query url.Values

// set adds a parameter, unless it has its zero value.
func (q query) set(name string, value any) query {
	text := fmt.Sprint(value)
	switch value := value.(type) {
	case []string:
		q[name] = value
		return q
	case string:
		if value != "" {
			q[name] = []string{value}
		}
		return q
	case time.Duration:
		text = strconv.FormatInt(milliseconds(value), 10)
	case time.Time:
		text = strconv.FormatInt(unixMilliseconds(value), 10)
	}
	if text != "0" && text != "false" {
		q[name] = []string{text}
	}
	return q
}

// milliseconds rounds up, because zero would turn an option off.
func milliseconds(duration time.Duration) int64 {
	if duration%time.Millisecond > 0 {
		return duration.Milliseconds() + 1
	}
	return duration.Milliseconds()
}

func unixMilliseconds(moment time.Time) int64 {
	if moment.IsZero() {
		return 0
	}
	return moment.UnixMilli()
}
