package broky

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
)

// hashLine follows the token in the output of `broky token`.
var hashLine = regexp.MustCompile(`[\r\n]\s*token = "sha256:.*\s*$`)

func variable(name string) string {
	return strings.TrimSpace(os.Getenv(name))
}

// tlsVariable names a variable that asks for TLS, or is empty.
func tlsVariable() string {
	for _, name := range []string{"BROKY_TLS_CA", "BROKY_TLS_CERT", "BROKY_TLS_KEY"} {
		if variable(name) != "" {
			return name
		}
	}
	return ""
}

// serversOf splits lists with commas. Without any list, it reads BROKY_SERVER.
func serversOf(lists []string) (servers []string) {
	if len(lists) == 0 {
		lists = []string{cmp.Or(variable("BROKY_SERVER"), "127.0.0.1:7400")}
	}
	for _, server := range strings.Split(strings.Join(lists, ","), ",") {
		if server = strings.TrimSpace(server); server != "" {
			servers = append(servers, server)
		}
	}
	return servers
}

func lacksScheme(server string) bool {
	return !strings.Contains(server, "://")
}

func rootOf(server string, hasTLS bool) (string, error) {
	text := server
	if lacksScheme(server) && hasTLS {
		text = "https://" + server
	} else if lacksScheme(server) {
		text = "http://" + server
	}
	parsed, err := url.Parse(text)
	if err != nil || parsed.Host == "" || parsed.Scheme != "http" && parsed.Scheme != "https" {
		return "", malformed("the server %q is no URL such as https://broky.example", server)
	}
	return strings.TrimSuffix(parsed.String(), "/") + "/v1/", nil
}

// checkToken returns the token in a text, which can be the output of `broky token`.
func checkToken(text string) (string, error) {
	token := strings.TrimSpace(hashLine.ReplaceAllString(strings.TrimPrefix(text, "\ufeff"), ""))
	if strings.ContainsFunc(token, func(r rune) bool { return r < '!' || r > '~' }) {
		return "", malformed("a token must be a text of visible ASCII characters")
	}
	return token, nil
}

func followToken() (func() *string, error) {
	return follow([]string{"BROKY_TOKEN_FILE"}, func(files map[string][]byte) (*string, error) {
		token, err := checkToken(string(files["BROKY_TOKEN_FILE"]))
		if err != nil || token == "" {
			return nil, malformed("BROKY_TOKEN_FILE must hold one token alone, or the output of `broky token`")
		}
		return &token, nil
	})
}

// followTLS returns nil when the variables do not ask for TLS.
func followTLS(trustsSystem bool) (func() *tls.Config, error) {
	ca := variable("BROKY_TLS_CA")
	hasIdentity := variable("BROKY_TLS_CERT") != ""
	if hasIdentity != (variable("BROKY_TLS_KEY") != "") || hasIdentity && ca == "" {
		return nil, malformed("BROKY_TLS_CERT and BROKY_TLS_KEY need each other, and BROKY_TLS_CA")
	}
	if ca == "" {
		return nil, nil
	}
	var names []string
	if ca != "system" {
		names = append(names, "BROKY_TLS_CA")
	}
	if hasIdentity {
		names = append(names, "BROKY_TLS_CERT", "BROKY_TLS_KEY")
	}
	return follow(names, func(files map[string][]byte) (*tls.Config, error) {
		config := &tls.Config{}
		for _, name := range names {
			strict, certificates, err := readPEM(name, files[name])
			if err != nil {
				return nil, err
			}
			files[name] = strict
			if name != "BROKY_TLS_CA" {
				continue
			}
			if len(certificates) == 0 {
				return nil, malformed("BROKY_TLS_CA has no certificate in the PEM format")
			}
			config.RootCAs = newRoots(trustsSystem)
			for _, certificate := range certificates {
				config.RootCAs.AddCert(certificate)
			}
		}
		if hasIdentity {
			identity, err := tls.X509KeyPair(files["BROKY_TLS_CERT"], files["BROKY_TLS_KEY"])
			if err != nil {
				return nil, malformed("BROKY_TLS_CERT and BROKY_TLS_KEY: %v", err)
			}
			// With Certificates, Go would hide a certificate of a wrong CA, and the client would be anonymous.
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &identity, nil }
		}
		return config, nil
	})
}

func newRoots(trustsSystem bool) *x509.CertPool {
	if trustsSystem {
		if roots, err := x509.SystemCertPool(); err == nil {
			return roots
		}
	}
	return x509.NewCertPool()
}

// follow parses the files that some variables name. The returned function parses them again after a change. While they
// are unusable, it returns the previous result.
func follow[T any](names []string, parse func(files map[string][]byte) (*T, error)) (func() *T, error) {
	var paths []string
	for _, name := range names {
		// The program can change its working directory later.
		path, err := filepath.Abs(variable(name))
		if err != nil {
			return nil, malformed("%s: %v", name, err)
		}
		paths = append(paths, path)
	}
	load := func() (*T, error) {
		files := map[string][]byte{}
		for index, name := range names {
			content, err := os.ReadFile(paths[index])
			if err != nil {
				// The error omits the path, which can be the secret itself.
				return nil, malformed("the file of %s cannot be read: %v", name, errors.Unwrap(err))
			}
			files[name] = content
		}
		return parse(files)
	}
	version := versionOf(paths)
	value, err := load()
	if err != nil {
		return nil, err
	}
	var mutex sync.Mutex
	return func() *T {
		mutex.Lock()
		defer mutex.Unlock()
		if latest := versionOf(paths); latest != "" && latest != version {
			if loaded, err := load(); err == nil {
				version = latest
				value = loaded
			}
		}
		return value
	}, nil
}

// versionOf is empty for a missing file, and for a pipe, whose second read could block.
func versionOf(paths []string) (version string) {
	for _, path := range paths {
		info, err := os.Stat(path)
		if err != nil || !info.Mode().IsRegular() {
			return ""
		}
		version += fmt.Sprintln(info.ModTime().UnixNano(), info.Size())
	}
	return version
}

func clientName(stated string) string {
	host, _ := os.Hostname()
	program, _ := os.Executable()
	name := cmp.Or(strings.TrimSpace(stated), variable("BROKY_CLIENT_NAME"), filepath.Base(program)+"@"+host)
	return strings.ToValidUTF8(name[:min(len(name), nameBytesMax)], "")
}
