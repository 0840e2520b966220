package broky

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
)

// Common values of [Error.Code]. The manual lists all codes of a node.
const (
	CodeUnreachable     = "UNREACHABLE"    // no node has answered before the timeout, or the end of the context
	CodeNoToken         = "NO_TOKEN"       // [Options.TokenFunc] has failed
	CodeTimeLimit       = "TIME_LIMIT"     // a handler has exceeded [QueueOptions.TimeLimit]
	CodeHandlersStuck   = "HANDLERS_STUCK" // so many handlers ignore the time limit that the worker takes no jobs
	CodeFailed          = "FAILED"         // the responder of a request reports an error
	CodeTimedOut        = "TIMED_OUT"
	CodeBacklogFull     = "BACKLOG_FULL"
	CodeDenied          = "DENIED"
	CodeMalformed       = "MALFORMED"
	CodeMessageTooLarge = "MESSAGE_TOO_LARGE"
	CodeRetainedFull    = "RETAINED_FULL"
	CodeUnauthenticated = "UNAUTHENTICATED"
)

// Common values of [Error.Cause].
const (
	CauseConditionFailed = "CONDITION_FAILED"
	CauseNoSuchGroup     = "NO_SUCH_GROUP"
	CauseStaleReceipt    = "STALE_RECEIPT"
	CauseNoResponder     = "NO_RESPONDER"
	CauseTLS             = "TLS" // a certificate is refused, or the server has no TLS
)

// An Error is the refusal of a node, or the failure to reach one.
type Error struct {
	// Code is a stable name, such as "DENIED". It is empty for the error of a proxy.
	Code string `json:"code"`
	// Cause is a stable name that is more exact than the code. It can be empty.
	Cause string `json:"cause"`
	// Reason is the node's text for people.
	Reason string `json:"reason"`
	// Retry tells whether the same call can succeed later.
	Retry bool `json:"retry"`
	// Unknown tells whether the call may have taken effect. A new call can then store its message or job a second time.
	Unknown bool `json:"unknown"`

	err error
}

func (e *Error) Error() string {
	if e.Code == "" {
		return "broky: " + e.Reason
	}
	return fmt.Sprintf("broky: %s: %s", e.Code, e.Reason)
}

// Unwrap returns the error of the network, of the context, or of [Options.TokenFunc].
func (e *Error) Unwrap() error {
	// The Err of a committed [Outcome] is a nil pointer, and errors.Is calls this method on it.
	if e == nil {
		return nil
	}
	return e.err
}

// Is reports whether err is an [*Error] with this code or cause.
func Is(err error, codeOrCause string) bool {
	var failure *Error
	if !errors.As(err, &failure) || failure == nil || codeOrCause == "" {
		return false
	}
	return failure.Code == codeOrCause || failure.Cause == codeOrCause
}

// refusal is a failure as a node sends it.
type refusal struct {
	Code    string `json:"code"`
	Cause   string `json:"cause"`
	Reason  string `json:"reason"`
	Retry   bool   `json:"retry"`
	Outcome string `json:"outcome"`
}

func (r refusal) asError() *Error {
	return &Error{Code: r.Code, Cause: r.Cause, Reason: r.Reason, Retry: r.Retry, Unknown: r.Outcome == "unknown"}
}

// into returns a function that decodes a successful answer.
func into(result any) func(answer) *Error {
	return func(a answer) *Error {
		if a.status == http.StatusOK && json.Unmarshal(a.body, result) == nil {
			return nil
		}
		return a.failure()
	}
}

// failure returns the refusal of a node, or of a proxy. An answer with the status 200 is cut off, or comes from another
// program.
func (a answer) failure() *Error {
	var ofNode refusal
	if json.Unmarshal(a.body, &ofNode) == nil && ofNode.Code != "" {
		return ofNode.asError()
	}
	reason := fmt.Sprintf("%s answers %d", strings.TrimSuffix(a.server, "/v1/"), a.status)
	if a.status == http.StatusOK {
		reason += ", but not as a broky node"
	} else if text := strings.Join(strings.Fields(string(a.body)), " "); text != "" && text[0] != '<' {
		// The HTML page of a proxy only repeats the status.
		reason += fmt.Sprintf(": %.256s", text)
	}
	isUnknown := a.status >= http.StatusInternalServerError || a.status == http.StatusOK
	retry := isUnknown || a.status == http.StatusRequestTimeout || a.status == http.StatusTooManyRequests
	return &Error{Reason: reason, Retry: retry, Unknown: isUnknown}
}

func unreachable(server string, err error) *Error {
	// The URL can hold the text of a job's error, or its receipt.
	var ofURL *url.Error
	if errors.As(err, &ofURL) {
		err = ofURL.Err
	}
	if problem := tlsProblem(err); problem != "" {
		reason := fmt.Sprintf("%s %s: %v", strings.TrimSuffix(server, "/v1/"), problem, err)
		return &Error{Code: CodeUnreachable, Cause: CauseTLS, Reason: reason, Retry: true, err: err}
	}
	var ofNetwork *net.OpError
	isUnsent := errors.As(err, &ofNetwork) && ofNetwork.Op == "dial"
	reason := fmt.Sprintf("%s does not answer: %v", strings.TrimSuffix(server, "/v1/"), err)
	return &Error{Code: CodeUnreachable, Reason: reason, Retry: true, Unknown: !isUnsent, err: err}
}

func interrupted(ctx context.Context) *Error {
	return &Error{Code: CodeUnreachable, Reason: ctx.Err().Error(), Retry: true, err: ctx.Err()}
}

func malformed(format string, arguments ...any) *Error {
	return &Error{Code: CodeMalformed, Reason: fmt.Sprintf(format, arguments...)}
}

// moreTelling prefers the refusal of one node to the silence of the next one.
func moreTelling(earlier, later *Error) *Error {
	if earlier != nil && earlier.Retry && !isSilence(earlier) && isSilence(later) {
		return earlier
	}
	return later
}

func isSilence(failure *Error) bool {
	return failure.Code == CodeUnreachable && failure.Cause == ""
}

// lacksRoom reports whether a node is at a limit of connections. A node of 0.7.0 names no cause, so each of its overloads counts.
func lacksRoom(failure *Error) bool {
	return failure.Code == "OVERLOADED" && (failure.Cause == "CONNECTION_LIMIT" || failure.Cause == "")
}

// mayLackRoom reports whether a limit of connections can explain a failure. A node without free files closes the
// connection, and a proxy sends no code.
func mayLackRoom(failure *Error) bool {
	isCut := failure.Code == CodeUnreachable && failure.Unknown && !errors.Is(failure, errSilent)
	return failure.Retry && (failure.Code == "" || isCut)
}

func isRetryable(err error) bool {
	var failure *Error
	return errors.As(err, &failure) && failure.Retry
}
