// Tells the converter which functions run while a model is traced.
//
// A trace makes millions of calls, so they are filtered here. This also lets a profiler that the
// script has started continue afterwards, which sys.setprofile() cannot restore.
#include <exception>
#include <unordered_map>
#include <utility>

#include "python/native/bindings.h"

namespace millrace {
namespace {

// What to report about a function from now on.
enum class NextReport : char { kAgain, kNever, kNothingInside };

// Calls `report(frame, builtin)` before each function that this thread calls. For a Python
// function, `frame` is its own and `builtin` is None. For a compiled one, `frame` is the caller's.
// An exception from `report` is raised in place of the call.
class CallObserver {
 public:
  explicit CallObserver(py::function report) : report_(std::move(report)) {}

  void start() {
    const PyThreadState* thread = PyThreadState_Get();
    outer_function_ = thread->c_profilefunc;
    outer_object_ = py::reinterpret_borrow<py::object>(thread->c_profileobj);
    PyEval_SetProfile(&on_event, py::capsule(this).ptr());
  }

  void stop() { PyEval_SetProfile(outer_function_, outer_object_.ptr()); }

  // Calls a function without observing it. Python runs it about twice as fast then.
  static py::object call_unobserved(const py::function& function, const py::args& arguments) {
    PyThreadState* thread = PyThreadState_Get();
    if (thread->c_profilefunc != &on_event) {
      return function(*arguments);
    }
    PyThreadState_EnterTracing(thread);
    PyObject* result = PyObject_Call(function.ptr(), arguments.ptr(), nullptr);
    PyThreadState_LeaveTracing(thread);
    if (result == nullptr) {
      throw py::error_already_set();
    }
    return py::reinterpret_steal<py::object>(result);
  }

 private:
  struct Known {
    py::object function;  // keeps the key's address in use
    NextReport next = NextReport::kAgain;
  };

  static int on_event(PyObject* capsule, PyFrameObject* frame, int event, PyObject* argument) {
    try {
      static_cast<CallObserver*>(PyCapsule_GetPointer(capsule, nullptr))
          ->handle(frame, event, argument);
      return 0;
    } catch (py::error_already_set& error) {
      error.restore();
    } catch (const std::exception& error) {
      py::set_error(PyExc_RuntimeError, error.what());
    }
    return -1;
  }

  void handle(PyFrameObject* frame, int event, PyObject* argument) {
    if (skipped_ != nullptr) {
      if (event == PyTrace_RETURN && frame == skipped_) {
        skipped_ = nullptr;
      }
    } else if (event == PyTrace_CALL) {
      const auto code =
          py::reinterpret_steal<py::object>(reinterpret_cast<PyObject*>(PyFrame_GetCode(frame)));
      if (ask(code.ptr(), code, frame, py::none()) == NextReport::kNothingInside) {
        skipped_ = frame;
      }
    } else if (event == PyTrace_C_CALL && PyCFunction_Check(argument)) {
      // A method is bound anew for each call, so its definition identifies it.
      ask(reinterpret_cast<PyCFunctionObject*>(argument)->m_ml, py::none(), frame, argument);
    }
  }

  NextReport ask(const void* key, py::handle function, PyFrameObject* frame, py::handle builtin) {
    Known& known = known_[key];
    if (known.next == NextReport::kAgain) {
      known.function = py::reinterpret_borrow<py::object>(function);
      known.next =
          report_(py::handle(reinterpret_cast<PyObject*>(frame)), builtin).cast<NextReport>();
    }
    return known.next;
  }

  py::function report_;
  std::unordered_map<const void*, Known> known_;
  const PyFrameObject* skipped_ = nullptr;  // nothing is reported until it returns
  Py_tracefunc outer_function_ = nullptr;
  py::object outer_object_;
};

}  // namespace

void bind_call_observer(py::module_& module) {
  py::enum_<NextReport>(module, "NextReport")
      .value("AGAIN", NextReport::kAgain)
      .value("NEVER", NextReport::kNever)
      .value("NOTHING_INSIDE", NextReport::kNothingInside);
  py::class_<CallObserver>(module, "CallObserver")
      .def(py::init<py::function>())
      .def("start", &CallObserver::start)
      .def("stop", &CallObserver::stop);
  module.def("call_unobserved", &CallObserver::call_unobserved);
}

}  // namespace millrace
