package broky

import (
	"encoding/json"
	"time"
	"unicode/utf8"
)

// A Message is pushed and delivered. Its strings can hold any bytes.
type Message struct {
	Key string
	// Partition keeps messages in order. Default: the key.
	Partition string
	Payload   []byte
	Headers   map[string]string
	// Retain makes the message the value of its key. An empty payload removes the value.
	Retain bool
	// TTL is the time to live.
	TTL time.Duration
	// Priority is 0 to 9. Groups deliver higher ones first.
	Priority int

	// Delay or Due make groups deliver the message later. A negative Delay is none. In the job of a schedule, Due is
	// the time of the run.
	Delay time.Duration
	Due   time.Time

	// IfAbsent writes a value only if the key has none.
	IfAbsent bool
	// IfOffset writes a value only if the present one has this offset.
	IfOffset *uint64
	// AnnounceExpiry pushes an empty message when the value expires.
	AnnounceExpiry bool
	// Evictable lets the node remove this value, oldest first, when the values are full.
	Evictable bool

	// VBucket, Offset and Time tell where and when the leader stored the message. A push ignores them.
	VBucket int
	Offset  uint64
	Time    time.Time
}

// jsonMessage is a message in the HTTP API. Bytes that are not UTF-8 are in the fields for base64.
type jsonMessage struct {
	Key             string            `json:"key,omitempty"`
	KeyBase64       []byte            `json:"key_base64,omitempty"`
	Partition       string            `json:"partition,omitempty"`
	PartitionBase64 []byte            `json:"partition_base64,omitempty"`
	Payload         string            `json:"payload,omitempty"`
	PayloadBase64   []byte            `json:"payload_base64,omitempty"`
	Headers         map[string]string `json:"headers,omitempty"`
	HeadersBase64   map[string][]byte `json:"headers_base64,omitempty"`
	Retain          bool              `json:"retain,omitempty"`
	TTLMs           int64             `json:"ttl_ms,omitempty"`
	Priority        int               `json:"priority,omitempty"`
	DelayMs         int64             `json:"delay_ms,omitempty"`
	DueMs           int64             `json:"due_ms,omitempty"`
	IfAbsent        bool              `json:"if_absent,omitempty"`
	IfOffset        *uint64           `json:"if_offset,omitempty"`
	AnnounceExpiry  bool              `json:"announce_expiry,omitempty"`
	Evictable       bool              `json:"evictable,omitempty"`
	VBucket         int               `json:"vbucket,omitempty"`
	Offset          uint64            `json:"offset,omitempty,string"`
	TimeMs          int64             `json:"time_ms,omitempty"`
}

func encodeMessages(messages []Message) ([]byte, error) {
	encoded := make([]jsonMessage, len(messages))
	for index, m := range messages {
		if err := encoded[index].set(m); err != nil {
			return nil, err
		}
	}
	return json.Marshal(encoded)
}

// lineOf encodes a message, or a job with this name. It returns nil for an invalid message.
func lineOf(m Message, name string) []byte {
	var job struct {
		jsonMessage
		Name string `json:"name,omitempty"`
	}
	job.Name = name
	if job.set(m) != nil || !utf8.ValidString(name) {
		return nil
	}
	line, _ := json.Marshal(&job)
	return line
}

func (j *jsonMessage) set(m Message) error {
	*j = jsonMessage{
		// JSON can make a text six times as long, and base64 only by a third.
		PayloadBase64: m.Payload, HeadersBase64: map[string][]byte{},
		Retain: m.Retain, TTLMs: milliseconds(m.TTL), Priority: m.Priority,
		DelayMs: milliseconds(max(m.Delay, 0)), DueMs: unixMilliseconds(m.Due),
		IfAbsent: m.IfAbsent, IfOffset: m.IfOffset, AnnounceExpiry: m.AnnounceExpiry, Evictable: m.Evictable,
		KeyBase64: []byte(m.Key), PartitionBase64: []byte(m.Partition),
	}
	for name, value := range m.Headers {
		if !utf8.ValidString(name) {
			return malformed("the name of the header %q is not UTF-8", name)
		}
		j.HeadersBase64[name] = []byte(value)
	}
	return nil
}

func (j *jsonMessage) message() Message {
	m := Message{
		Key: j.Key + string(j.KeyBase64), Partition: j.Partition + string(j.PartitionBase64),
		Payload: append(j.PayloadBase64, j.Payload...), Headers: j.Headers,
		Retain: j.Retain, TTL: time.Duration(j.TTLMs) * time.Millisecond, Priority: j.Priority,
		AnnounceExpiry: j.AnnounceExpiry, Evictable: j.Evictable,
		VBucket: j.VBucket, Offset: j.Offset, Time: time.UnixMilli(j.TimeMs),
	}
	if j.DueMs != 0 {
		m.Due = time.UnixMilli(j.DueMs)
	}
	for name, value := range j.HeadersBase64 {
		if m.Headers == nil {
			m.Headers = map[string]string{}
		}
		m.Headers[name] = string(value)
	}
	return m
}

// A Gap reports missing messages or jobs.
type Gap struct {
	// Reason is "SLOW", "EVICTED", "LOST", "NEW_CLUSTER" (all nodes have lost their data) or "UNSPECIFIED".
	Reason string
	// Messages is at most how many are missing. It is nil when the number is unknown.
	Messages *uint64
	Ranges   []Range
}

// A Range holds the offsets of a vbucket from From on, and below To.
type Range struct {
	VBucket int    `json:"vbucket"`
	From    uint64 `json:"from,string"`
	To      uint64 `json:"to,string"`
}
