// Replaces std::condition_variable::wait() in Millrace's own code, through the linker's --wrap. It
// is the only function that needs GCC 12's libstdc++, and a copied worker may have to use an older
// one, such as RHEL 9's.
#include <pthread.h>

#include <condition_variable>
#include <mutex>

namespace millrace {

void wait_on_condition(std::condition_variable& condition, std::unique_lock<std::mutex>& lock) asm(
    "__wrap__ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE");

void wait_on_condition(std::condition_variable& condition, std::unique_lock<std::mutex>& lock) {
  ::pthread_cond_wait(condition.native_handle(), lock.mutex()->native_handle());
}

}  // namespace millrace
