/* The ops for elements of type T. The file that includes this one defines:
 *   T plus(T a, T b, bool *ok), minus, times    set *ok to false if the result overflows
 *   ARITHMETIC                                  the name of the table */

static bool add_forward(struct extent e, const void *a_, const void *b_, void *y_)
{
    const T *a = a_, *b = b_;
    T *y = y_;
    bool ok = true;
    for (uint64_t i = 0; i < e.n; i++)
        y[i] = plus(a[i], b[i], &ok);
    return ok;
}

static bool add_vjp(struct extent e, const void *a, const void *b, const void *g, void *da,
                    void *db)
{
    (void)a, (void)b;
    memcpy(da, g, e.n * sizeof(T));
    memcpy(db, g, e.n * sizeof(T));
    return true;
}

static bool sub_forward(struct extent e, const void *a_, const void *b_, void *y_)
{
    const T *a = a_, *b = b_;
    T *y = y_;
    bool ok = true;
    for (uint64_t i = 0; i < e.n; i++)
        y[i] = minus(a[i], b[i], &ok);
    return ok;
}

static bool sub_vjp(struct extent e, const void *a, const void *b, const void *g_, void *da,
                    void *db_)
{
    const T *g = g_;
    T *db = db_;
    bool ok = true;
    (void)a, (void)b;
    memcpy(da, g, e.n * sizeof(T));
    for (uint64_t i = 0; i < e.n; i++)
        db[i] = negative(g[i], &ok);
    return ok;
}

static bool mul_forward(struct extent e, const void *a_, const void *b_, void *y_)
{
    const T *a = a_, *b = b_;
    T *y = y_;
    bool ok = true;
    for (uint64_t i = 0; i < e.n; i++)
        y[i] = times(a[i], b[i], &ok);
    return ok;
}

static bool mul_vjp(struct extent e, const void *a, const void *b, const void *g, void *da,
                    void *db)
{
    return mul_forward(e, g, b, da) && mul_forward(e, g, a, db);
}

static bool matmul_forward(struct extent e, const void *a_, const void *b_, void *y_)
{
    const T *a = a_, *b = b_;
    T *y = y_;
    bool ok = true;
    for (uint64_t i = 0; i < e.m; i++)
        for (uint64_t j = 0; j < e.n; j++) {
            T sum = 0;
            for (uint64_t l = 0; l < e.k; l++)
                sum = plus(sum, times(a[i * e.k + l], b[l * e.n + j], &ok), &ok);
            y[i * e.n + j] = sum;
        }
    return ok;
}

static bool matmul_vjp(struct extent e, const void *a_, const void *b_, const void *g_, void *da_,
                       void *db_)
{
    const T *a = a_, *b = b_, *g = g_;
    T *da = da_, *db = db_;
    bool ok = true;
    for (uint64_t i = 0; i < e.m; i++)
        for (uint64_t l = 0; l < e.k; l++) {
            T sum = 0;
            for (uint64_t j = 0; j < e.n; j++)
                sum = plus(sum, times(g[i * e.n + j], b[l * e.n + j], &ok), &ok);
            da[i * e.k + l] = sum;
        }
    for (uint64_t l = 0; l < e.k; l++)
        for (uint64_t j = 0; j < e.n; j++) {
            T sum = 0;
            for (uint64_t i = 0; i < e.m; i++)
                sum = plus(sum, times(a[i * e.k + l], g[i * e.n + j], &ok), &ok);
            db[l * e.n + j] = sum;
        }
    return ok;
}

static bool relu_forward(struct extent e, const void *a_, const void *b, void *y_)
{
    const T *a = a_;
    T *y = y_;
    (void)b;
    for (uint64_t i = 0; i < e.n; i++)
        y[i] = a[i] > 0 ? a[i] : 0;
    return true;
}

static bool relu_vjp(struct extent e, const void *a_, const void *b, const void *g_, void *da_,
                     void *db)
{
    const T *a = a_, *g = g_;
    T *da = da_;
    (void)b, (void)db;
    for (uint64_t i = 0; i < e.n; i++)
        da[i] = a[i] > 0 ? g[i] : 0;
    return true;
}

static bool sum_forward(struct extent e, const void *a_, const void *b, void *y)
{
    const T *a = a_;
    T sum = 0;
    bool ok = true;
    (void)b;
    for (uint64_t i = 0; i < e.n; i++)
        sum = plus(sum, a[i], &ok);
    *(T *)y = sum;
    return ok;
}

static bool sum_vjp(struct extent e, const void *a, const void *b, const void *g, void *da_,
                    void *db)
{
    T *da = da_;
    (void)a, (void)b, (void)db;
    for (uint64_t i = 0; i < e.n; i++)
        da[i] = *(const T *)g;
    return true;
}

#ifdef HAS_MSE
static bool mse_forward(struct extent e, const void *a_, const void *b_, void *y)
{
    const T *a = a_, *b = b_;
    T sum = 0;
    for (uint64_t i = 0; i < e.n; i++) {
        T d = a[i] - b[i];
        sum += d * d;
    }
    *(T *)y = sum / (T)e.n;
    return true;
}

static bool mse_vjp(struct extent e, const void *a_, const void *b_, const void *g, void *da_,
                    void *db_)
{
    const T *a = a_, *b = b_;
    T *da = da_, *db = db_;
    T c = 2 * *(const T *)g / (T)e.n;
    for (uint64_t i = 0; i < e.n; i++) {
        da[i] = c * (a[i] - b[i]);
        db[i] = -da[i];
    }
    return true;
}
#endif

const struct arithmetic ARITHMETIC = {
    .forward =
        {
            [OP_ADD] = add_forward,
            [OP_SUB] = sub_forward,
            [OP_MUL] = mul_forward,
            [OP_MATMUL] = matmul_forward,
            [OP_RELU] = relu_forward,
            [OP_SUM] = sum_forward,
#ifdef HAS_MSE
            [OP_MSE] = mse_forward,
#endif
        },
    .vjp =
        {
            [OP_ADD] = add_vjp,
            [OP_SUB] = sub_vjp,
            [OP_MUL] = mul_vjp,
            [OP_MATMUL] = matmul_vjp,
            [OP_RELU] = relu_vjp,
            [OP_SUM] = sum_vjp,
#ifdef HAS_MSE
            [OP_MSE] = mse_vjp,
#endif
        },
};
