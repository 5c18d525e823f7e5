/* The planes of wide integers (wide.c): ten 64-bit integers an element, each for 32 binades. Only
 * kernels.inc includes this file. */

static const double plane_unit[PLANES] = {0x1p-149, 0x1p-117, 0x1p-85, 0x1p-53,  0x1p-21,
                                          0x1p+11,  0x1p+43,  0x1p+75, 0x1p+107, 0x1p+139};

/* Cuts each term into digits, from the highest plane to the lowest. The last bit of `bias` is the
 * plane's unit. So an addition to it keeps the term's digit, and what it loses is left for the
 * lower planes, exactly. A digit is at most 2^31, so the sum stays in the binade of `bias`. */
INLINE void add_planes(struct kind kind, int64_t planes[][CHUNK], double *special,
                       const struct group *g)
{
    vd rest[GROUP_MAX][CHUNK / LANES];
    for (size_t v = 0; v < CHUNK / LANES; v++) {
        vd others = load_d(special + v * LANES);
        for (unsigned k = 0; k < g->count; k++) {
            vd x = load_term(kind, g, k, v * LANES);
            vi finite = x - x == 0;
            others += (vd)((vi)x & ~finite);
            rest[k][v] = (vd)((vi)x & finite);
        }
        memcpy(special + v * LANES, &others, sizeof others);
    }
    for (int p = PLANES - 1; p >= 0; p--) {
        const vd bias = (vd){0} + 0x1.8p52 * plane_unit[p];
        vd sum[CHUNK / LANES];
        for (size_t v = 0; v < CHUNK / LANES; v++)
            sum[v] = bias;
        for (unsigned k = 0; k < g->count; k++)
            for (size_t v = 0; v < CHUNK / LANES; v++) {
                vd before = sum[v];
                sum[v] += rest[k][v];
                rest[k][v] -= sum[v] - before;
            }
        for (size_t v = 0; v < CHUNK / LANES; v++) {
            vi plane;
            memcpy(&plane, &planes[p][v * LANES], sizeof plane);
            plane += (vi)sum[v] - (vi)bias;
            memcpy(&planes[p][v * LANES], &plane, sizeof plane);
        }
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
        r = odd_above(r, digit_value(digit & low) * plane_unit[p]);
    }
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
