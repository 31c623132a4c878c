# The part of `rails new` that migrations need. It uses Debian's packages, and reads DATABASE_URL.
require "rails"
require "active_record/railtie"

module Shop
  class Application < Rails::Application
    config.root = File.expand_path("..", __dir__)
    config.eager_load = false
  end
end
