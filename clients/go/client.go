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
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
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
	producersMax   = 32                // each takes memory at the nodes
	nameBytesMax   = 128
)

// Options configure a [Client]. The zero value reads the environment.
type Options struct {
	// Servers are nodes or proxies, as URLs or as "host:port". The latter means https if BROKY_TLS_CA is set.
	// Default: BROKY_SERVER, or 127.0.0.1:7400.
	Servers []string
	// Token identifies the client. Default: BROKY_TOKEN, or the content of BROKY_TOKEN_FILE.
	Token string
	// TokenFunc returns a fresh token, and replaces Token. The client calls it again when a node refuses the token.
	// Several goroutines can call it at the same time.
	TokenFunc func(context.Context) (string, error)
	// HTTPClient has the settings for TLS and proxies. Its Timeout must be zero, because it would end subscriptions.
	// BROKY_TLS_CA, BROKY_TLS_CERT and BROKY_TLS_KEY supply the certificates of an [http.Transport] that has none.
	HTTPClient *http.Client
	// Timeout is how long a call retries: at most 100 s. Default: 30 s.
	Timeout time.Duration
	// Name names the client, its subscriptions and its workers for operators.
	// Default: BROKY_CLIENT_NAME, or "program@host".
	Name string
}

// A Client is safe for concurrent use. All its requests go to one server until that server fails.
type Client struct {
	servers     []string // each ends with /v1/
	turn        atomic.Uint32
	connections *connections
	handshakes  handshakes
	timeout     time.Duration
	tokenFunc   func(context.Context) (string, error)
	tokenFile   func() *string
	token       atomic.Pointer[string] // nil until tokenFunc has supplied one
	producers   producers
	joiner      joiner
	isTraced    atomic.Bool // the program's instrumentation gives each request a trace, which only one caller may have
	name        string
	reporters   map[string]*reporter // by server
}

// New returns a client. It sends nothing until its first call, and needs no closing. New fails only for invalid options
// or variables.
func New(options Options) (*Client, error) {
	c := &Client{timeout: cmp.Or(options.Timeout, timeoutDefault), tokenFunc: options.TokenFunc}
	c.name = clientName(options.Name)
	c.reporters = map[string]*reporter{}
	if c.timeout < 0 || c.timeout > timeoutMax {
		return nil, malformed("Timeout must be 0 to %v", timeoutMax)
	}
	if options.HTTPClient != nil && options.HTTPClient.Timeout != 0 {
		return nil, malformed("HTTPClient.Timeout would end subscriptions: use Options.Timeout")
	}
	servers := serversOf(options.Servers)
	if len(servers) == 0 {
		return nil, malformed("the list of servers has no address")
	}
	areURLs := !slices.ContainsFunc(servers, lacksScheme)
	// A URL can name a proxy with a public certificate.
	latestTLS, err := followTLS(areURLs)
	if err != nil {
		return nil, err
	}
	for _, server := range servers {
		root, err := rootOf(server, latestTLS != nil)
		if err != nil {
			return nil, err
		}
		c.servers = append(c.servers, root)
		c.reporters[root] = &reporter{client: c, server: root, streams: map[*progress]struct{}{}}
	}
	if err := c.loadToken(options); err != nil {
		return nil, err
	}
	c.connections = newConnections(options.HTTPClient, latestTLS)
	// Such a RoundTripper can take a trace, or other headers, from each caller's context.
	c.isTraced.Store(cloneTransport(c.connections.client) == nil)
	c.turn.Store(uint32(rand.IntN(len(c.servers))))
	c.joiner.lanes = map[string]*lane{}
	c.producers.places = make(chan struct{}, producersMax)
	return c, nil
}

func (c *Client) loadToken(options Options) error {
	if c.tokenFunc != nil {
		c.warnOfClearText()
		return nil
	}
	token, err := checkToken(cmp.Or(options.Token, variable("BROKY_TOKEN")))
	if err != nil {
		return err
	}
	c.token.Store(&token)
	if token != "" {
		c.warnOfClearText()
		return nil
	}
	// A node prefers a token to a certificate, so the file would replace the program's own identity.
	if variable("BROKY_TOKEN_FILE") == "" || hasOwnCertificate(options.HTTPClient) {
		return nil
	}
	// The file can be meant for the commands, which would encrypt its token.
	if server := c.plainServer(); server != "" {
		return malformed("BROKY_TOKEN_FILE: %s is set, but %s has no TLS", tlsVariable(), server)
	}
	c.tokenFile, err = followToken()
	return err
}

func (c *Client) warnOfClearText() {
	if server := c.plainServer(); server != "" {
		slog.Warn("broky: a variable asks for TLS, but a server gets the token in clear text", "variable", tlsVariable(), "server", server)
	}
}

// plainServer names a server without TLS although a variable asks for TLS, or is empty.
func (c *Client) plainServer() string {
	for _, server := range c.servers {
		if parsed, err := url.Parse(server); err == nil && parsed.Scheme == "http" && tlsVariable() != "" {
			return "http://" + parsed.Host
		}
	}
	return ""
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
	// isUnrepeatable ends the retries after an attempt that may have taken effect.
	isUnrepeatable bool
	// isTake marks the call without which a worker runs no job.
	isTake bool
	// accept reads an answer, and returns its failure. Default: any result with the status 200.
	accept func(answer) *Error
}

type answer struct {
	server string
	status int
	header http.Header
	body   []byte
	// followsUnknown tells that an earlier attempt may have taken effect.
	followsUnknown bool
}

func (c *Client) do(ctx context.Context, r request) error {
	if r.accept == nil {
		r.accept = into(&struct{}{})
	}
	begun := time.Now()
	deadline := cmp.Or(r.deadline, begun.Add(c.timeout))
	failedServers := 0
	refusals := 0
	var failure *Error
	isUnknown := false
	accept := r.accept
	r.accept = func(a answer) *Error {
		a.followsUnknown = isUnknown
		return accept(a)
	}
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
			if ctx.Err() == nil && (lacksRoom(err) || r.isTake && mayLackRoom(err)) {
				refusals++
				makeRoom(c.servers, refusals, lacksRoom(err))
			}
			if r.isUnrepeatable && isUnknown {
				failure = err
				break
			}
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
	header.Set("Broky-Name", url.PathEscape(c.name))
	outgoing.Header = header
	response, err := c.connections.current().Do(outgoing)
	if err != nil {
		failure := unreachable(server, err)
		if failure.Cause == CauseTLS {
			failure.Retry = c.handshakes.noteFailure(server, c.servers)
		}
		return nil, failure
	}
	c.handshakes.noteSuccess()
	return response, nil
}

func readAnswer(server string, response *http.Response) (answer, *Error) {
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return answer{}, unreachable(server, err)
	}
	return answer{server: server, status: response.StatusCode, header: response.Header, body: body}, nil
}

func (c *Client) server(turn uint32) string {
	return c.servers[turn%uint32(len(c.servers))]
}

// credentials returns the present token, and whether it was fetched for this call.
func (c *Client) credentials(ctx context.Context, deadline time.Time) (*string, bool, *Error) {
	if c.tokenFile != nil {
		return c.tokenFile(), false, nil
	}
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
	if failure.Code == CodeUnauthenticated && c.tokenFile != nil {
		return *c.tokenFile() != *token || failure.Cause == "TOKEN_EXPIRED"
	}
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

func (q query) addHeaders(headers map[string]string) error {
	for name, value := range headers {
		if strings.Contains(name, "=") {
			return malformed("the name of the header %q must not have =", name)
		}
		q["header"] = append(q["header"], name+"="+value)
	}
	return nil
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
