/* The pin of a public key: its SHA-256, as the DER form of SubjectPublicKeyInfo.
 *
 * A token contains the pin of its server as 43 characters of base64url. So a client recognises the
 * server without a certificate authority. */
#pragma once

#include <openssl/x509.h>
#include <stdbool.h>

enum {
    PIN_BYTES = 32,
    PIN_TEXT = 44 /* size of a pin's text, with the final NUL */
};

/* Returns false if there is no memory. */
bool pin_of(const X509 *certificate, unsigned char pin[static PIN_BYTES]);

void pin_print(const unsigned char pin[static PIN_BYTES], char text[static PIN_TEXT]);

/* Reads 43 characters. The text may continue after them. Returns false if they are no pin. */
bool pin_parse(const char *text, unsigned char pin[static PIN_BYTES]);
