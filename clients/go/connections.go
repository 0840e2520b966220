package broky

import (
	"cmp"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"regexp"
	"slices"
	"sync"
	"time"
)

const (
	idleTimeout  = time.Minute // a node closes an idle connection after 75 s
	redirectsMax = 10
)

// connections replaces the pool of net/http after a silence, and after a change of the TLS files. The pool would use a
// silent HTTP/2 connection for ever. Open requests stay on their connections, because the node may only be slow.
type connections struct {
	mutex     sync.Mutex
	client    *http.Client
	replaced  time.Time
	latestTLS func() *tls.Config // nil when the variables do not apply
	usedTLS   *tls.Config
}

func newConnections(stated *http.Client, latestTLS func() *tls.Config) *connections {
	client := *cmp.Or(stated, &http.Client{Transport: &http.Transport{
		Proxy:               http.ProxyFromEnvironment,
		MaxIdleConnsPerHost: 2 * producersMax,
		IdleConnTimeout:     idleTimeout,
	}})
	if client.CheckRedirect == nil {
		client.CheckRedirect = checkRedirect
	}
	if transport := cloneTransport(&client); transport == nil || hasOwnTLS(transport.TLSClientConfig) {
		latestTLS = nil
	}
	return &connections{client: &client, latestTLS: latestTLS}
}

// checkRedirect stays on TLS, because net/http would send the token to the same host in clear text.
func checkRedirect(next *http.Request, earlier []*http.Request) error {
	if len(earlier) >= redirectsMax || earlier[0].URL.Scheme == "https" && next.URL.Scheme != "https" {
		return http.ErrUseLastResponse
	}
	return nil
}

func hasOwnTLS(c *tls.Config) bool {
	return c != nil && (c.RootCAs != nil || c.Certificates != nil || c.GetClientCertificate != nil || c.InsecureSkipVerify)
}

func hasOwnCertificate(client *http.Client) bool {
	if client == nil {
		return false
	}
	transport := cloneTransport(client)
	if transport == nil || transport.TLSClientConfig == nil {
		return false
	}
	return transport.TLSClientConfig.Certificates != nil || transport.TLSClientConfig.GetClientCertificate != nil
}

func (c *connections) current() *http.Client {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.latestTLS != nil {
		if latest := c.latestTLS(); latest != c.usedTLS {
			c.usedTLS = latest
			c.replace()
		}
	}
	return c.client
}

// abandon makes later requests use new connections, unless another request has done that during this silence.
func (c *connections) abandon(silentFor time.Duration) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if time.Since(c.replaced) > silentFor/2 {
		c.replace()
	}
}

func (c *connections) replace() {
	// Closing a TLS connection writes to it, which can block.
	go c.client.CloseIdleConnections()
	transport := cloneTransport(c.client)
	if transport == nil {
		return
	}
	if c.usedTLS != nil {
		transport.TLSClientConfig = cmp.Or(transport.TLSClientConfig, &tls.Config{})
		transport.TLSClientConfig.RootCAs = c.usedTLS.RootCAs
		transport.TLSClientConfig.GetClientCertificate = c.usedTLS.GetClientCertificate
	}
	client := *c.client
	client.Transport = transport
	c.client = &client
	c.replaced = time.Now()
}

// cloneTransport returns a transport with the same settings and no connections, or nil for another RoundTripper.
func cloneTransport(client *http.Client) *http.Transport {
	original, ok := cmp.Or(client.Transport, http.DefaultTransport).(*http.Transport)
	if !ok {
		return nil
	}
	clone := original.Clone()
	// Otherwise the clone would offer HTTP/2, and speak HTTP/1.
	clone.ForceAttemptHTTP2 = clone.TLSClientConfig != nil && slices.Contains(clone.TLSClientConfig.NextProtos, "h2")
	clone.IdleConnTimeout = cmp.Or(clone.IdleConnTimeout, idleTimeout)
	return clone
}

// handshakes tells wrong TLS settings from one wrong node, and from a certificate that expires under a running worker.
type handshakes struct {
	mutex     sync.Mutex
	hasWorked bool
	failed    []string
}

func (h *handshakes) noteSuccess() {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.hasWorked = true
}

// noteFailure reports whether a retry can help.
func (h *handshakes) noteFailure(server string, servers []string) bool {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	if !slices.Contains(h.failed, server) {
		h.failed = append(h.failed, server)
	}
	if slices.ContainsFunc(servers, func(it string) bool { return !slices.Contains(h.failed, it) }) {
		return true
	}
	h.failed = nil
	return h.hasWorked
}

// certificateAlert matches the alerts for a wrong certificate, and for a wrong signature on it. Their type is private.
var certificateAlert = regexp.MustCompile("certificate|error decrypting")

// tlsProblem describes an error that comes from the TLS settings of either side. It is empty for other errors.
func tlsProblem(err error) string {
	var ofCertificate *tls.CertificateVerificationError
	var ofNetwork *net.OpError
	switch {
	case errors.As(err, &ofCertificate):
		return "has an untrusted certificate (see BROKY_TLS_CA)"
	case errors.Is(err, http.ErrSchemeMismatch):
		return "does not use TLS"
	case errors.As(err, &ofNetwork) && ofNetwork.Op == "remote error" && certificateAlert.MatchString(err.Error()):
		return "refuses this client's certificate (see BROKY_TLS_CERT)"
	}
	return ""
}
