package main

// The keys for JSON web tokens, and tokens that etcd has not issued itself.

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"time"

	"github.com/golang-jwt/jwt/v5"
)

// newSigningKey returns a key for this method, and the content of its two files.
func newSigningKey(method string) (key any, private, public string) {
	encodePublic := func(key crypto.Signer) string {
		return encodePEM("PUBLIC KEY", must(x509.MarshalPKIXPublicKey(key.Public())))
	}
	switch method {
	case "ES256":
		key := newKey()
		return key, encodePEM("EC PRIVATE KEY", must(x509.MarshalECPrivateKey(key))), encodePublic(key)
	case "RS256":
		key := must(rsa.GenerateKey(rand.Reader, 2048))
		return key, encodePEM("RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(key)), encodePublic(key)
	default:
		secret := rand.Text() + "\n"
		return []byte(secret), secret, ""
	}
}

func (t *trial) makeSigningKey() {
	if t.signing == "" {
		return
	}
	key, private, public := newSigningKey(t.signing)
	t.signingKey = key
	t.write("jwt.key", private)
	t.write("jwt.pub", public)
}

// addIssuedTokens adds the clients that have their tokens from an outside issuer. It takes the revision of the users from a token
// of etcd, because etcd 3.4 does not tell it otherwise.
func (t *trial) addIssuedTokens(current string) {
	claims := jwt.MapClaims{}
	_, _, err := jwt.NewParser().ParseUnverified(current, claims)
	must(0, err)
	add := func(name string, key any, lifetime time.Duration) {
		claims["username"], claims["exp"] = "root", time.Now().Add(lifetime).Unix()
		token := must(jwt.NewWithClaims(jwt.GetSigningMethod(t.signing), claims).SignedString(key))
		t.clients = append(t.clients, client{name: name, certificate: operatorCertificate, token: token})
	}
	otherKey, _, _ := newSigningKey(t.signing)
	add("token of an issuer", t.signingKey, time.Hour)
	add("expired token", t.signingKey, -time.Hour)
	add("token with another key", otherKey, time.Hour)
}
