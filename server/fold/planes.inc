/* The planes of tier 2 (wide.c): eight 64-bit integers an element, each for the values of 32
 * binades. Only kernels.inc includes this file. */

INLINE void add_planes(enum dtype dtype, int64_t planes[][CHUNK], double *special,
                       const struct group *g, size_t at)
{
    for (unsigned k = 0; k < g->count; k++) {
        uint32_t bits[CHUNK];
        int64_t value[CHUNK];
        int64_t plane[CHUNK];
        for (size_t i = 0; i < CHUNK; i += LANES) {
            vf x = load_f32(dtype, g->data[k], at + i);
            memcpy(bits + i, &x, sizeof x);
            vd d = f32_to_f64(x);
            vd not_finite = (vd)((vi)d & (d - d != 0));
            not_finite = load_d(special + i) + not_finite;
            memcpy(special + i, &not_finite, sizeof not_finite);
        }
        for (size_t i = 0; i < CHUNK; i++) {
            uint32_t exponent = bits[i] >> 23 & 0xff;
            uint32_t implicit = exponent > 0 ? 0x800000 : 0;
            uint32_t position = exponent - (exponent > 0);
            int64_t m = (int64_t)(uint64_t)((bits[i] & 0x7fffff) | implicit) << (position & 31);
            int64_t sign = -(int64_t)(bits[i] >> 31);
            m = (m ^ sign) - sign;
            value[i] = exponent == 0xff ? 0 : m;
            plane[i] = position >> 5;
        }
        for (int p = 0; p < PLANES; p++)
            for (size_t i = 0; i < CHUNK; i++)
                planes[p][i] += plane[i] == p ? value[i] : 0;
    }
}

/* y + r, rounded to odd. Both must be at least 0, and y must be 0 or greater than r. */
INLINE vd odd_above(vd r, vd y)
{
    vd s = y + r;
    vd e = r - (s - y);
    return (vd)(((vu)s - ((vu)(e < 0) & 1)) | ((vu)(e != 0) & 1));
}

/* Converts digits below 2^32 to doubles. */
INLINE vd digit_value(vu digit)
{
    return (vd)(digit | (uint64_t)(1023 + 52) << 52) - 0x1p52;
}

/* Converts LANES elements to doubles: carries the planes into digits, takes the magnitude, and
 * adds the digits from the lowest to the highest. */
INLINE vd planes_value(int64_t planes[][CHUNK], size_t i)
{
    static const double unit[PLANES + 1] = {0x1p-149, 0x1p-117, 0x1p-85, 0x1p-53, 0x1p-21,
                                            0x1p+11,  0x1p+43,  0x1p+75, 0x1p+107};
    const uint64_t low = 0xffffffff;
    vu digits[PLANES];
    vi top = {0};
    for (int p = 0; p < PLANES; p++) {
        vi plane;
        memcpy(&plane, &planes[p][i], sizeof plane);
        plane += top;
        digits[p] = (vu)plane & low;
        top = plane >> 32;
    }
    vu negative = (vu)(top < 0);
    vu carry = negative & 1;
    vd r = {0};
    for (int p = 0; p < PLANES; p++) {
        vu digit = (digits[p] ^ (negative & low)) + carry;
        carry = digit >> 32;
        r = odd_above(r, digit_value(digit & low) * unit[p]);
    }
    r = odd_above(r, digit_value(((vu)top ^ negative) + carry) * unit[PLANES]);
    return (vd)((vu)r | (negative & (uint64_t)1 << 63));
}

static void round_planes(int64_t planes[][CHUNK], const double *special, double *out)
{
    for (size_t i = 0; i < CHUNK; i += LANES) {
        vd s = load_d(special + i);
        vd value = select_d(s - s != 0, s, planes_value(planes, i));
        memcpy(out + i, &value, sizeof value);
    }
}
