#include "tls/pin.h"

#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <string.h>

bool pin_of(const X509 *certificate, unsigned char pin[static PIN_BYTES])
{
    unsigned char *der = NULL;
    int n = i2d_X509_PUBKEY(X509_get_X509_PUBKEY(certificate), &der);
    bool ok = n > 0 && EVP_Digest(der, (size_t)n, pin, NULL, EVP_sha256(), NULL) == 1;
    OPENSSL_free(der);
    return ok;
}

void pin_print(const unsigned char pin[static PIN_BYTES], char text[static PIN_TEXT])
{
    char padded[PIN_TEXT + 1]; /* 43 characters, "=" and NUL */
    EVP_EncodeBlock((unsigned char *)padded, pin, PIN_BYTES);
    for (int i = 0; i < PIN_TEXT - 1; i++)
        text[i] = padded[i] == '+' ? '-' : padded[i] == '/' ? '_' : padded[i];
    text[PIN_TEXT - 1] = '\0';
}

bool pin_parse(const char *text, unsigned char pin[static PIN_BYTES])
{
    static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    unsigned bits = 0;
    int n_bits = 0;
    int n = 0;
    for (int i = 0; i < PIN_TEXT - 1; i++) {
        const char *digit = text[i] == '\0' ? NULL : strchr(digits, text[i]);
        if (digit == NULL)
            return false;
        bits = bits << 6 | (unsigned)(digit - digits);
        n_bits += 6;
        if (n_bits >= 8) {
            n_bits -= 8;
            pin[n++] = (unsigned char)(bits >> n_bits);
            bits &= (1U << n_bits) - 1;
        }
    }
    return bits == 0; /* the last character has two bits too many */
}
