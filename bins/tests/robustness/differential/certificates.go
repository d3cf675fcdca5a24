package main

// An authority, a stranger's authority, and the certificates of etcd and of its clients.

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"time"
)

const (
	allowedHost = "allowed.test"
	// The certificate that etcd always accepts. Its name is no user.
	operatorCertificate = "operator"
	noCertificate       = "none"
)

// clientCertificates are the names of the files, which say what is special about each.
var clientCertificates = []string{noCertificate, operatorCertificate, "root", "alice", "other-host", "revoked", "expired", "stranger"}

type certificates struct {
	roots *x509.CertPool
	pairs map[string]tls.Certificate
}

type authority struct {
	certificate *x509.Certificate
	key         *ecdsa.PrivateKey
}

func newKey() *ecdsa.PrivateKey { return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) }

func encodePEM(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

func template(commonName string) *x509.Certificate {
	return &x509.Certificate{
		Subject:     pkix.Name{CommonName: commonName},
		NotBefore:   time.Now().Add(-2 * time.Hour),
		NotAfter:    time.Now().Add(24 * time.Hour),
		DNSNames:    []string{allowedHost},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
}

// newAuthority gives each authority the same name, so that only the signature tells them apart.
func newAuthority() authority {
	own, key := template("authority"), newKey()
	own.IsCA, own.BasicConstraintsValid, own.KeyUsage = true, true, x509.KeyUsageCertSign|x509.KeyUsageCRLSign
	return authority{must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, own, own, key.Public(), key)))), key}
}

func (t *trial) makeCertificates() *certificates {
	own := newAuthority()
	all := &certificates{x509.NewCertPool(), map[string]tls.Certificate{}}
	all.roots.AddCert(own.certificate)
	t.write("ca.crt", encodePEM("CERTIFICATE", own.certificate.Raw))
	issue := func(name string, content *x509.Certificate, by authority) {
		key := newKey()
		der := must(x509.CreateCertificate(rand.Reader, content, by.certificate, key.Public(), by.key))
		all.pairs[name] = must(tls.LoadX509KeyPair(
			t.write(name+".crt", encodePEM("CERTIFICATE", der)),
			t.write(name+".key", encodePEM("EC PRIVATE KEY", must(x509.MarshalECPrivateKey(key))))))
	}

	server := template("server")
	server.IPAddresses = []net.IP{net.ParseIP(host)}
	if t.coversLoopback {
		server.IPAddresses = append(server.IPAddresses, net.IPv4(127, 0, 0, 1))
	}
	issue("server", server, own)
	for _, name := range []string{operatorCertificate, "root", "alice"} {
		issue(name, template(name), own)
	}
	otherHost := template("bob")
	otherHost.DNSNames = []string{"other.test"}
	issue("other-host", otherHost, own)
	expired := template("root")
	expired.NotAfter = time.Now().Add(-time.Hour)
	issue("expired", expired, own)
	issue("stranger", template("root"), newAuthority())
	revoked := template("root")
	revoked.SerialNumber = big.NewInt(13)
	issue("revoked", revoked, own)

	list := &x509.RevocationList{
		Number:                    big.NewInt(1),
		ThisUpdate:                revoked.NotBefore,
		NextUpdate:                revoked.NotAfter,
		RevokedCertificateEntries: []x509.RevocationListEntry{{SerialNumber: revoked.SerialNumber, RevocationTime: revoked.NotBefore}},
	}
	// Each release of etcd reads DER.
	t.write("revoked.crl", string(must(x509.CreateRevocationList(rand.Reader, list, own.certificate, own.key))))
	return all
}

// config shows this certificate even if the server asks for those of another authority.
func (c *certificates) config(name string) *tls.Config {
	pair := c.pairs[name]
	return &tls.Config{
		RootCAs:              c.roots,
		ServerName:           host,
		NextProtos:           []string{"h2"},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil },
	}
}
