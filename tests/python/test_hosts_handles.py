"""A tensor that a worker holds behaves like any other."""

import copy
import ctypes
import pickle

import pytest
import torch
from hosting import HOSTS, LanguageModel, cluster, remote_devices, tokens, train_step  # noqa: F401
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import millrace
from millrace._remote import moves


def on_worker(cluster, tensor, worker=1):  # noqa: F811
    assert not moves.move(cluster, [moves.Move(tensor, cluster.devices[worker])])
    assert remote_devices([tensor]) == {cluster.devices[worker]}
    return tensor


def written_through_views(a, b):
    a[1:, ::2].mul_(b[:-1, :2])
    a.t()[0] = 7
    a.view(-1)[3:5].zero_()
    return a


def changed_views(a, b):
    a.t_().unsqueeze_(0)
    return a, torch.add(b, 1, out=b.new_empty(0)), b.resize_(2, 2)


def normalized(a, b):
    mean, variance = torch.zeros(4), b[0].abs()
    return F.batch_norm(a, mean, variance, training=True), mean, variance


def assigned(a, b):
    plain, flat = torch.zeros(2), torch.zeros(12)
    plain.data, a.data = b, flat.view(3, 4)
    b.add_(1)
    flat.add_(2)
    a.mul_(b)
    return a, plain, flat


def unscaled(a, b):
    found, plain = torch.zeros(()), torch.ones(3)
    b[0, 0] = torch.inf
    torch._amp_foreach_non_finite_check_and_unscale_([a, plain, b], found, torch.tensor(0.5))
    return a, plain, found


def differentiated(a, b):
    recurrent = nn.LSTM(4, 2)
    a.requires_grad_()
    (recurrent(a * b)[0].sum() + torch.fft.rfft(a).conj().imag.sum() + a[a > 0].sum()).backward()
    return a.grad, recurrent.weight_ih_l0.grad


def unusual_views_and_scalars(a, b):
    copy.copy(a).add_(1)
    b[0].view(torch.float8_e4m3fn).zero_()
    sizes = [len(torch.arange(0.0, end, out=a.new_empty(3))) for end in (3.0, 5.0)]
    counts, quotients = a.long(), []
    for dtype in (torch.float64, torch.float32):
        torch.set_default_dtype(dtype)
        quotients.append(counts / 3)
    return a + 2**63, b * 1, sizes, quotients


def written_through_memory(a, b):
    a.add_(1), b.add_(1)
    ctypes.memset(a[1].data_ptr(), 0, 8)
    b.untyped_storage().fill_(0)
    kept = copy.deepcopy(b)
    return a * 2, kept + 1, b.add_(1)


def drawn(a, b):
    own, large = torch.Generator().manual_seed(1), b.repeat(9, 9)
    found = [torch.randn_like(large.t()), torch.randint_like(a, 9), torch.rand_like(a, dtype=torch.float64)]
    found += [
        torch.bernoulli(a.sigmoid(), generator=own),
        torch.multinomial(b.abs(), 2),
        torch.normal(a, b.abs()),
    ]
    found += [F.dropout(large), F.rrelu(a, training=True), torch.zeros(3, 4).bernoulli_(b.sigmoid())]
    for fill in (
        nn.init.kaiming_uniform_,
        nn.init.trunc_normal_,
        nn.init.orthogonal_,
        torch.Tensor.exponential_,
    ):
        found.append(fill(large).clone())
    large[::2, 1:].normal_(generator=own), a.bernoulli_(b.sigmoid()), torch.randn(3, 4, out=b)
    return found, large, a, b, own.get_state(), torch.get_rng_state()


CASES = {
    "across devices": lambda a, b: (a @ b.T + torch.ones(3), torch.cat([a, b]), torch.where(a > 0, b, 1.5)),
    "several results": lambda a, b: (*a.max(1), *a.sort(0), *torch.linalg.qr(a), *a.chunk(2, 1)),
    "views from values": torch.inference_mode()(
        lambda a, b: (a.tensor_split(b.argmax() * 0 + 2)[1].zero_(), a)
    ),
    "sizes from values": lambda a, b: (a.nonzero(), a[b > 0], a.round().unique()),
    "values": lambda a, b: (
        a[1, 2].item(),
        a.tolist(),
        a.numpy().copy(),
        bool(a.sum()),
        a.equal(b),
        f"{a.sum():.3f}" == f"{a.sum().item():.3f}",
    ),
    "lists": lambda a, b: torch._foreach_norm(
        torch._foreach_add([a, torch.ones(2), b], [b, torch.ones(2), a])
    ),
    "dtypes": lambda a, b: (
        a.bfloat16(),
        a.view(torch.int32),
        a.to(torch.float8_e4m3fn).float(),
        a.to_sparse().to_dense(),
    ),
    "copies": lambda a, b: (*pickle.loads(pickle.dumps([a, a[1]])), copy.deepcopy(a).add_(1), a, a[:0] + 1),
    "the script's tensor": lambda a, b: (torch.ones(3, 4).add_(a), torch.zeros(4).copy_(b[0])),
    **{
        each.__name__: each
        for each in (
            written_through_views,
            changed_views,
            normalized,
            assigned,
            unscaled,
            differentiated,
            drawn,
            unusual_views_and_scalars,
            written_through_memory,
        )
    },
}


@pytest.mark.filterwarnings("ignore:.*(out tensor|was resized)")
@pytest.mark.parametrize("case", CASES)
def test_same_as_plain(cluster, case):  # noqa: F811
    millrace.release(millrace.parallelize(nn.Linear(1, 1), hosts=HOSTS))
    results = []
    for is_remote in (False, True):
        torch.manual_seed(0)
        a, b = torch.randn(3, 4), torch.randn(3, 4)
        results.append(
            CASES[case](*((on_worker(cluster, a), on_worker(cluster, b, 2)) if is_remote else (a, b)))
        )
    torch.testing.assert_close(results[1], results[0])


def test_errors_are_pytorchs(cluster):  # noqa: F811
    a = on_worker(cluster, torch.randn(3, 40))
    with pytest.raises(RuntimeError, match="shapes cannot be multiplied"):
        a @ a
    result = F.embedding(torch.tensor([5]), a) + 1
    with pytest.raises(IndexError, match=r"out of range.*earlier operator on localhost"):
        result.tolist()
    with pytest.raises(millrace.Error, match="has no values"):
        result.tolist()
    with pytest.raises(ValueError, match="read-only"):
        a.numpy()[0] = 1
    with pytest.raises(RuntimeError, match="conjugate view"):
        torch.view_as_complex(a.view(-1, 2)).conj().zero_()
    assert a.sum().isfinite()
    model = millrace.parallelize(LanguageModel(), hosts=HOSTS)
    next(each for each in model.parameters() if remote_devices([each])).data.index_fill_(
        0, torch.tensor([99]), 0
    )
    with pytest.raises(IndexError, match="earlier operator"):
        model(tokens())
    model(tokens())
    assert millrace.explain(model).native_share == 1
    millrace.release(model)


def test_a_checkpointed_function_draws_where_it_drew_before(cluster):  # noqa: F811
    weight, head = on_worker(cluster, nn.Parameter(torch.eye(16))), nn.Parameter(torch.eye(16))
    weight.held.is_weight, x = True, torch.ones(16, 16, requires_grad=True)
    y = checkpoint(lambda x, hidden: F.dropout(x + hidden.sin()), x, x.detach() @ weight, use_reentrant=False)
    (y @ head).sum().backward()
    assert x.grad.bool().equal(y.bool())


def test_deferred_logits_outlive_a_release(cluster, monkeypatch):  # noqa: F811
    monkeypatch.setattr("millrace._parallel.calls.deferred.LEAST_FLOPS", 0)
    model, batch = LanguageModel(), tokens()
    expected = model(batch)[1]
    loss, logits = millrace.parallelize(model, hosts=HOSTS)(batch)
    loss.backward()
    millrace.release(model)
    torch.optim.SGD(model.parameters(), 1).step()
    torch.testing.assert_close(logits + 0, expected)


def test_a_numpy_array_keeps_its_weight_in_the_script(cluster):  # noqa: F811
    model = LanguageModel()
    arrays = [each.detach().numpy() for each in model.parameters()]
    with pytest.warns(UserWarning, match="stay in the script's memory"):
        millrace.parallelize(model, hosts=HOSTS)
    train_step(model, torch.optim.SGD(model.parameters(), 0.1))
    torch.testing.assert_close(
        list(map(torch.from_numpy, arrays)), [each.data for each in model.parameters()]
    )
    millrace.release(model)


def test_drawing_like_a_tensor_fetches_nothing(cluster):  # noqa: F811
    a = on_worker(cluster, torch.ones(50)).add_(1)
    a.add_(torch.randn_like(a))[:9].normal_(), F.dropout(a)
    assert a.held.copy is None
    state = torch.get_rng_state()
    assert remote_devices([F.scaled_dot_product_attention(*[a.view(1, 1, 10, 5)] * 3)])
    assert torch.get_rng_state().equal(state)


def test_aliases_from_before_the_line_stay_aliases(cluster):  # noqa: F811
    model = LanguageModel()
    weight = model.blocks[2].up.weight
    state, row, seen = model.state_dict(), weight.detach()[1], []
    weight.register_hook(seen.append)
    millrace.parallelize(model, hosts=HOSTS, parallel={"stages": 3, "plan": "equal-layers"})
    model(tokens())[0].backward()
    assert remote_devices([weight]) and weight is model.blocks[2].up.weight and len(seen) == 1
    with torch.no_grad():
        weight.fill_(3)
    assert state["blocks.2.up.weight"].eq(3).all() and row.eq(3).all()
    millrace.release(model)
    assert {type(each) for each in model.parameters()} == {nn.Parameter}
    row.zero_()
    assert weight[1].eq(0).all() and weight.grad.equal(seen[0])


def test_views_of_one_buffer_stay_in_the_script(cluster):  # noqa: F811
    model = LanguageModel()
    flat = nn.utils.parameters_to_vector(model.parameters()).detach()
    nn.utils.vector_to_parameters(flat, model.parameters())
    plain, batch = copy.deepcopy(model), tokens()
    with pytest.warns(UserWarning, match="a larger tensor"):
        millrace.parallelize(model, hosts=HOSTS)
    torch.testing.assert_close(model(batch)[0], plain(batch)[0])
    flat.mul_(0.5)
    nn.utils.vector_to_parameters(flat.clone(), plain.parameters())
    torch.testing.assert_close(model(batch)[0], plain(batch)[0])
    millrace.release(model)
