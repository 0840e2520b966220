package broky

import (
	"crypto/x509"
	"encoding/pem"
	"regexp"
	"strings"
)

var (
	// PEM is ASCII. Without all other bytes, byte order marks vanish and UTF-16 is readable, also in joined files.
	notASCII = regexp.MustCompile(`[^ -~\r\n]`)
	// The line ends, with the blanks and the comment lines around them.
	lineEnds = regexp.MustCompile(` *([\r\n] *(#[^\r\n]*)?)+`)
	// `cat` joins two blocks when the first file has no final line end.
	endMarker = regexp.MustCompile(`-----END [^-\n]*-----`)
)

// readPEM returns the file of a variable in the strict form of PEM, and its certificates. Go's own parsers take a damaged
// block for a comment, so a file with two CAs could lose one in silence.
func readPEM(name string, file []byte) (strict []byte, certificates []*x509.Certificate, err error) {
	text := lineEnds.ReplaceAllString("\n"+notASCII.ReplaceAllString(string(file), ""), "\n")
	text = endMarker.ReplaceAllString(text, "$0\n")
	number := 0
	for block, rest := pem.Decode([]byte(text)); block != nil; block, rest = pem.Decode(rest) {
		number++
		if certificate, err := x509.ParseCertificate(block.Bytes); err == nil && block.Type == "CERTIFICATE" {
			certificates = append(certificates, certificate)
		} else if !strings.HasSuffix(block.Type, " KEY") && !strings.HasSuffix(block.Type, " PARAMETERS") {
			return nil, nil, malformed("%s: PEM block %d is damaged, or is neither a plain CERTIFICATE nor a key", name, number)
		}
	}
	if strings.Count(text, "-----BEGIN") != number || strings.Count(text, "-----END") != number {
		return nil, nil, malformed("%s has an incomplete or damaged PEM block", name)
	}
	return []byte(text), certificates, nil
}
